"""Opens in-memory DuckDB databases that have no access to files, extensions or the network."""

import duckdb


def open_database(memory_limit_mb: int) -> duckdb.DuckDBPyConnection:
    """Return an empty database that starts no threads. Call `lock_database` before its use."""
    connection = duckdb.connect(
        ":memory:",
        config={
            "threads": 1,
            "async_threads": 0,
            "memory_limit": f"{memory_limit_mb}MB",
            "temp_directory": "",
            "autoload_known_extensions": False,
            "autoinstall_known_extensions": False,
            "allow_community_extensions": False,
            "python_enable_replacements": False,
        },
    )
    connection.execute("SET preserve_insertion_order=true")
    return connection


def lock_database(connection: duckdb.DuckDBPyConnection) -> None:
    """Disable access to files and the network, and reject every later change of the configuration."""
    connection.execute("SET enable_external_access=false")
    connection.execute("SET lock_configuration=true")
