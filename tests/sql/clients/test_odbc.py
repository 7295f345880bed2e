"""Calls each catalog function of ODBC through MariaDB Connector/ODBC, which the documentation recommends."""

import ctypes
from contextlib import closing

import pytest

from tests.clusters import sql_peer  # noqa: F401

pyodbc = pytest.importorskip("pyodbc", exc_type=ImportError)
pytestmark = [
    pytest.mark.client,
    pytest.mark.skipif("MariaDB Unicode" not in pyodbc.drivers(), reason="no ODBC driver 'MariaDB Unicode'"),
]

SQL_HANDLE_ENV, SQL_HANDLE_DBC, SQL_HANDLE_STMT = 1, 2, 3
SQL_ATTR_ODBC_VERSION = 200
SQL_NTS = -3
SQL_NO_DATA = 100


@pytest.fixture(scope="module")
def settings(cluster):
    return f"DRIVER=MariaDB Unicode;SERVER=127.0.0.1;PORT={cluster.sql_port};DATABASE=z4;UID=root;PWD="


@pytest.fixture
def cursor(settings):
    with closing(pyodbc.connect(settings, autocommit=True)) as connection:
        yield connection.cursor()


def test_columns_have_the_order_and_the_types_of_a_result(cursor):
    columns = {row.column_name: row for row in cursor.columns("all_tasks")}

    selected = [name for name, *_ in cursor.execute("SELECT * FROM all_tasks LIMIT 0").description]
    assert [name for name in columns if name in selected] == selected
    assert (columns["deliver_at"].data_type, columns["deliver_at"].buffer_length) == (
        pyodbc.SQL_TYPE_TIMESTAMP,
        16,
    )
    assert columns["namespace"].column_size == 255
    assert columns["namespace"].sql_data_type == columns["namespace"].data_type


def test_tables_keys_and_types_are_listed(cursor):
    kinds = {row.table_name: row.table_type for row in cursor.tables(catalog="z4")}
    assert (kinds["tasks"], kinds["all_tasks"]) == ("TABLE", "VIEW")
    assert cursor.getTypeInfo(pyodbc.SQL_TYPE_TIMESTAMP).fetchall()

    key = {row.column_name for row in cursor.primaryKeys("tasks")}
    assert "id" in key
    assert {row.column_name for row in cursor.statistics("tasks", unique=True)} == key
    assert {row.column_name for row in cursor.rowIdColumns("tasks")} == key


def test_objects_that_z4_lacks_give_empty_results(cursor):
    assert cursor.rowVerColumns("tasks").fetchall() == []
    assert cursor.foreignKeys("tasks").fetchall() == []
    assert cursor.foreignKeys(foreignTable="tasks").fetchall() == []
    assert cursor.procedures().fetchall() == []
    assert cursor.procedureColumns("p").fetchall() == []
    assert cursor.tablePrivileges("tasks").fetchall() == []


def test_column_privileges_are_empty(settings):
    """pyodbc lacks this function, so the test calls the driver manager."""
    odbc = ctypes.CDLL("libodbc.so.2")
    environment, connection, statement = ctypes.c_void_p(), ctypes.c_void_p(), ctypes.c_void_p()

    def call(name, *arguments):
        return ctypes.c_short(getattr(odbc, name)(*arguments)).value

    call("SQLAllocHandle", SQL_HANDLE_ENV, None, ctypes.byref(environment))
    call("SQLSetEnvAttr", environment, SQL_ATTR_ODBC_VERSION, ctypes.c_void_p(3), 0)
    call("SQLAllocHandle", SQL_HANDLE_DBC, environment, ctypes.byref(connection))
    assert call("SQLDriverConnect", connection, None, settings.encode(), SQL_NTS, None, 0, None, 0) == 0
    try:
        call("SQLAllocHandle", SQL_HANDLE_STMT, connection, ctypes.byref(statement))
        assert call("SQLColumnPrivileges", statement, None, 0, None, 0, b"tasks", SQL_NTS, b"%", SQL_NTS) == 0
        assert call("SQLFetch", statement) == SQL_NO_DATA
    finally:
        call("SQLDisconnect", connection)
