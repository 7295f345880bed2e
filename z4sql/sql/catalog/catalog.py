"""The catalog, which looks up databases and tables by name."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace
from itertools import groupby
from operator import attrgetter
from typing import Final

from z4sql.sql.catalog.definitions import read_tables
from z4sql.sql.catalog.views import ALL_TASKS, SEARCH, build_views
from z4sql.sql.catalog.z4_tables import ARCHIVED_TASKS, DATABASE, TABLE_ALIASES, TABLES
from z4sql.sql.values.types import TableDefinition

_VIEWS: Final = ("information_schema", "sys")
_WITHOUT_VIEWS: Final = """
APPLICABLE_ROLES COLLATIONS COLUMN_PRIVILEGES ENABLED_ROLES ENGINES OPTIMIZER_TRACE PLUGINS PROCESSLIST
PROFILING ROLE_COLUMN_GRANTS ROLE_ROUTINE_GRANTS ROLE_TABLE_GRANTS SCHEMA_PRIVILEGES TABLE_PRIVILEGES
USER_PRIVILEGES INNODB_BUFFER_PAGE INNODB_BUFFER_PAGE_LRU INNODB_BUFFER_POOL_STATS INNODB_CACHED_INDEXES
INNODB_CMP INNODB_CMPMEM INNODB_CMPMEM_RESET INNODB_CMP_PER_INDEX INNODB_CMP_PER_INDEX_RESET
INNODB_CMP_RESET INNODB_COLUMNS INNODB_FOREIGN INNODB_FT_BEING_DELETED INNODB_FT_CONFIG
INNODB_FT_DEFAULT_STOPWORD INNODB_FT_DELETED INNODB_FT_INDEX_CACHE INNODB_FT_INDEX_TABLE INNODB_INDEXES
INNODB_METRICS INNODB_SESSION_TEMP_TABLESPACES INNODB_TABLES INNODB_TABLESPACES INNODB_TABLESTATS
INNODB_TEMP_TABLE_INFO INNODB_TRX INNODB_VIRTUAL
"""
_NAMED_AS_TYPED: Final = frozenset(_WITHOUT_VIEWS.split())
"""The information_schema tables that name a result column exactly as the query capitalized it.

Ordinary tables do this too. The other information_schema tables use the capitalization from the table
definition. This was observed in MySQL 9.7.
"""


def _system_tables() -> Iterator[TableDefinition]:
    for table in read_tables("system_tables.txt"):
        is_standard = table.database == "information_schema" and table.name not in _NAMED_AS_TYPED
        yield replace(table, view=table.database in _VIEWS, names_columns=is_standard)


SYSTEM_TABLES: dict[str, tuple[TableDefinition, ...]] = {
    database: tuple(tables) for database, tables in groupby(_system_tables(), attrgetter("database"))
}
"""Definitions of MySQL's system tables, keyed by lowercase database name."""


class Z4Catalog:
    """The fixed catalog of the `z4` database and MySQL's system databases.

    Database and table names are case-insensitive.
    """

    def __init__(self, *, has_archive: bool = False, recent_hours: int = 0) -> None:
        """Build the catalog. It includes the table ``archived_tasks`` only if ``has_archive`` is true."""
        archive = [ARCHIVED_TASKS] if has_archive else []
        own = (SEARCH, *TABLES, *build_views(recent_hours), *archive)
        self._tables = {**SYSTEM_TABLES, DATABASE: own}
        self._by_name = {
            (database, table.name.lower()): table
            for database, tables in self._tables.items()
            for table in tables
        }
        for alias, name in TABLE_ALIASES.items():
            self._by_name[DATABASE, alias] = self._by_name[DATABASE, name]
        # This former view is not listed. It differs from all_tasks only if a window is configured.
        self._by_name[DATABASE, "recent_tasks"] = replace(ALL_TASKS, window_hours=recent_hours)

    def databases(self) -> list[str]:
        """Return the database names, sorted as in SHOW DATABASES."""
        return sorted(self._tables)

    def table(self, database: str, name: str) -> TableDefinition | None:
        """Return the table with this name or alias (``task`` for ``tasks``), or None. Case is ignored."""
        return self._by_name.get((database.lower(), name.lower()))

    def tables(self, database: str) -> list[TableDefinition]:
        """Return the tables of ``database`` sorted by name, or an empty list if it does not exist."""
        return sorted(self._tables.get(database.lower(), ()), key=lambda table: table.name)
