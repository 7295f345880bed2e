"""The catalog of the `z4` database."""

from dataclasses import replace

from z4sql.mysql.dictionary.catalog import HelpTopic, ServerCatalog
from z4sql.sql.catalog.help_topics import find_topics
from z4sql.sql.catalog.views import ALL_TASKS, SEARCH, build_views
from z4sql.sql.catalog.z4_tables import ARCHIVED_TASKS, DATABASE, TABLES, TASKS


class Z4Catalog(ServerCatalog):
    """z4's tables, views and help topics, in addition to MySQL's system databases."""

    database = DATABASE
    engine_comment = "z4 task store (read-only)"
    scan_key = "deliver"

    def __init__(self, *, has_archive: bool = False, recent_hours: int = 0) -> None:
        """Build the catalog. It includes the table ``archived_tasks`` only if ``has_archive`` is true."""
        archive = [ARCHIVED_TASKS] if has_archive else []
        # The former view recent_tasks differs from all_tasks only if a window is configured.
        aliases = {"task": TASKS, "recent_tasks": replace(ALL_TASKS, window_hours=recent_hours)}
        super().__init__((SEARCH, *TABLES, *build_views(recent_hours), *archive), aliases)

    def find_help_topics(self, search: str) -> list[HelpTopic]:
        return find_topics(self.tables(DATABASE), search)
