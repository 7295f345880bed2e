"""Looks up MySQL's system tables and the application's tables by name."""

from abc import ABC, abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from itertools import groupby
from operator import attrgetter
from pathlib import Path
from typing import Final, NamedTuple

from z4sql.mysql.dictionary.definitions import read_tables
from z4sql.mysql.values.types import TableDefinition

VIEW_DEFINER: Final = "`z4`@`localhost`"
_VIEW_DATABASES: Final = ("information_schema", "sys")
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
    for table in read_tables(Path(__file__).with_name("system_tables.txt")):
        is_view = table.database in _VIEW_DATABASES
        names_columns = table.database == "information_schema" and table.name not in _NAMED_AS_TYPED
        yield replace(table, view=is_view, names_columns=names_columns)


SYSTEM_TABLES: dict[str, tuple[TableDefinition, ...]] = {
    database: tuple(tables) for database, tables in groupby(_system_tables(), attrgetter("database"))
}
"""Definitions of MySQL's system tables, keyed by lowercase database name."""


class HelpTopic(NamedTuple):
    """A topic, with the fields that HELP returns for it."""

    name: str
    description: str
    example: str


class ServerCatalog(ABC):
    """The fixed catalog of MySQL's system databases and one database of the application.

    Database and table names are case-insensitive.

    Attributes:
        database: The name of the application's database, in lowercase.
        engine_comment: The description of the storage engine in SHOW ENGINES.
        scan_key: The index that EXPLAIN reports for a range scan.
    """

    database: str
    engine_comment: str
    scan_key: str

    def __init__(self, tables: Sequence[TableDefinition], aliases: Mapping[str, TableDefinition]) -> None:
        """Build the catalog. The lowercase names in ``aliases`` can be queried, but are not listed."""
        self._tables = {**SYSTEM_TABLES, self.database: tuple(tables)}

        self._by_name: dict[tuple[str, str], TableDefinition] = {}
        for database, listed in self._tables.items():
            for table in listed:
                self._by_name[database, table.name.lower()] = table
        for alias, table in aliases.items():
            self._by_name[self.database, alias] = table

    @abstractmethod
    def find_help_topics(self, search: str) -> list[HelpTopic]:
        """Return the topics that ``HELP search`` matches. ``contents`` matches the table of contents."""

    def databases(self) -> list[str]:
        """Return the database names, sorted as in SHOW DATABASES."""
        return sorted(self._tables)

    def table(self, database: str, name: str) -> TableDefinition | None:
        """Return the table with this name or alias, or None. Case is ignored."""
        return self._by_name.get((database.lower(), name.lower()))

    def tables(self, database: str) -> list[TableDefinition]:
        """Return the tables of ``database`` sorted by name, or an empty list if it does not exist."""
        return sorted(self._tables.get(database.lower(), ()), key=lambda table: table.name)
