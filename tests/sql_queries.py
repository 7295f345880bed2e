"""Runs queries on the SQL port of a real peer."""

from typing import Any

import pymysql

from tests.waiting import wait_for
from z4sql.cli.dev.local_cluster import PeerProcess, is_serving_sql

Row = tuple[Any, ...]


def wait_for_first_replica(peer: PeerProcess) -> None:
    """Wait until a new peer can run queries. Its SQL port already responds before it has joined a cluster."""
    wait_for(lambda: is_serving_sql(peer.ports.sql), f"the SQL port of {peer.name}")
    wait_for(lambda: "sql_replica_started" in peer.log.read_text(), f"the SQL replica of {peer.name}")


def connect(port: int, user: str = "root", password: str = "") -> pymysql.Connection[Any]:
    """Open a connection with the default settings of a session."""
    return pymysql.connect(host="127.0.0.1", port=port, user=user, password=password, database="z4")


def query(port: int, sql: str, *arguments: object) -> list[Row]:
    """Return the rows of a linearizable query, which sees every write that the test has completed."""
    with connect(port) as connection, connection.cursor() as cursor:
        cursor.execute(sql, arguments or None)
        return list(cursor.fetchall())


def query_replica(
    port: int, sql: str, *arguments: object, user: str = "root", password: str = ""
) -> list[Row]:
    """Return the rows of a ``local`` query, which needs no leader and may miss writes."""
    with connect(port, user, password) as connection, connection.cursor() as cursor:
        cursor.execute("SET z4_consistency = 'local'")
        cursor.execute(sql, arguments or None)
        return list(cursor.fetchall())
