"""Executes the SQL examples of the documentation."""

import pymysql

from z4sql.mysql.errors import ReplicaUnavailable


def try_execute(cursor: pymysql.cursors.Cursor, statement: str) -> bool:
    """Execute a statement. Return False if the SQL replica is not ready, as happens on a busy machine.

    A warning fails the test, because it tells a reader that the example is wrong.
    """
    try:
        cursor.execute(statement)
    except pymysql.OperationalError as error:
        if error.args[0] != ReplicaUnavailable.code:
            raise
        return False

    check_warnings(cursor, statement)
    return True


def check_warnings(cursor: pymysql.cursors.Cursor, statement: str) -> None:
    """Fail if `statement`, which `cursor` has just executed, has caused a warning. Notes are permitted."""
    if cursor.warning_count:
        warnings = [row for row in cursor.connection.show_warnings() if row[0] != "Note"]
        assert not warnings, f"{statement} has caused {warnings}"
