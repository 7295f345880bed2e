"""Runs a query on the SQL port of a peer."""

from __future__ import annotations

from typing import Any

import pymysql


def query(port: int, sql: str, user: str = "root", password: str = "") -> list[tuple[Any, ...]]:
    with pymysql.connect(host="127.0.0.1", port=port, user=user, password=password, database="z4") as link:
        cursor = link.cursor()
        cursor.execute(sql)
        return list(cursor.fetchall())
