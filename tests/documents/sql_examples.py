"""Executes the SQL examples of the documentation."""

from __future__ import annotations

import pymysql

from z4sql.mysql.errors import ReplicaUnavailable


def try_execute(cursor: pymysql.cursors.Cursor, statement: str) -> bool:
    """Execute a statement. Return False if the SQL replica is not ready, as happens on a busy machine."""
    try:
        cursor.execute(statement)
    except pymysql.OperationalError as error:
        if error.args[0] != ReplicaUnavailable.code:
            raise
        return False
    return True
