"""Runs queries on the SQL port of a real peer."""

from __future__ import annotations

from typing import Any

import pymysql

Row = tuple[Any, ...]


def connect(port: int, user: str = "root", password: str = "") -> pymysql.Connection[Any]:
    """Open a connection with the default settings of a session."""
    return pymysql.connect(host="127.0.0.1", port=port, user=user, password=password, database="z4")


def query(port: int, sql: str, *arguments: object) -> list[Row]:
    """Return the rows of a linearizable query, which sees every write that the test has completed."""
    with connect(port) as connection, connection.cursor() as cursor:
        cursor.execute("SET z4_consistency = 'linearizable'")
        cursor.execute(sql, arguments or None)
        return list(cursor.fetchall())


def query_replica(
    port: int, sql: str, *arguments: object, user: str = "root", password: str = ""
) -> list[Row]:
    """Return the rows of a query with the default consistency, which needs no leader and may miss writes."""
    with connect(port, user, password) as connection, connection.cursor() as cursor:
        cursor.execute(sql, arguments or None)
        return list(cursor.fetchall())
