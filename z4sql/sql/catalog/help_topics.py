"""The topics of the HELP statement. The reference of the SQL tables is built from the same text."""

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from z4sql.mysql.dictionary.catalog import HelpTopic
from z4sql.mysql.values.like_patterns import LikePattern
from z4sql.mysql.values.types import ColumnDefinition, TableDefinition
from z4sql.proto.fields import (
    MAX_METADATA_BYTES,
    MAX_METADATA_PAIRS,
    MAX_NAME_BYTES,
    MAX_PAYLOAD_BYTES,
    MAX_PRIORITY,
    MAX_REQUEST_ID_BYTES,
)
from z4sql.sql.catalog.views import SEARCH, View


def _describe_columns(columns: Iterable[ColumnDefinition]) -> str:
    return "".join(f"  {column.name:24} {column.comment}\n" for column in columns)


FIND_TASKS: Final = "SELECT * FROM search WHERE value = '{value}'"
"""The statement that finds and explains tasks.

It has no LIMIT, because any order would then hide some task that the reader might be looking for.
"""

BOUNDS: Final = HelpTopic(
    "bounds",
    """\
A query on tasks, task_events, task_failures or task_steps must select namespaces, and
either a range of deliver_at or task IDs. Otherwise, it fails with error 1104.
The table search and views such as all_tasks need no bounds. Neither does a table that is
joined to one of them, or to a bounded table, on the namespace and the task ID.
Error 1104 suggests the bounds of the second example, which match every task. Narrow them
if you can, because a query fails once it exceeds the peer's Z4_SQL_STATEMENT_TIMEOUT or
Z4_SQL_MAX_SCANNED_ROWS.
""",
    """\
SELECT id, arguments, state FROM tasks
WHERE namespace LIKE 'shop.%' AND deliver_at >= NOW() - INTERVAL 7 DAY LIMIT 20;

SELECT namespace, state, COUNT(*), MIN(deliver_at) FROM tasks
WHERE namespace LIKE '%' AND deliver_at >= '1900-01-01' GROUP BY namespace, state;

SELECT d.arguments, f.error FROM dead d
JOIN task_failures f ON f.namespace = d.namespace AND f.task_id = d.id LIMIT 20;
""",
)
LIMITS: Final = HelpTopic(
    "limits",
    f"""\
z4 rejects a task that exceeds one of these limits, and creates the others of its batch.
The table alerts reports the rejections of the last hour.
  payload      {MAX_PAYLOAD_BYTES:,} bytes
  metadata     {MAX_METADATA_PAIRS} pairs, and {MAX_METADATA_BYTES:,} bytes as JSON
  names        {MAX_NAME_BYTES} bytes for a namespace, group, batch, limit key or unique key
  request_id   {MAX_REQUEST_ID_BYTES} bytes
  priority     0 to {MAX_PRIORITY}
  deliver_at   The years 1970 to 9999
Quotas are in the table quotas, and concurrency and rate limits are in namespaces.
""",
    """\
SELECT message, error FROM alerts WHERE kind = 'rejected';
""",
)
RECIPES: Final = HelpTopic(
    "recipes",
    """\
These queries explain the tasks of one customer, group failures by their cause, and list
the conditions that need attention. The column explanation is expensive, so only the table
search shows it. Elsewhere, select it by name, for the tasks that you are investigating.
""",
    FIND_TASKS.format(value="ada@example.com")
    + """;

SELECT fingerprint, ANY_VALUE(error) AS error, COUNT(*) AS tasks FROM recent_failures
GROUP BY fingerprint ORDER BY tasks DESC LIMIT 10;

SELECT kind, message, error FROM alerts;
""",
)
SEARCHING: Final = HelpTopic(
    SEARCH.name,
    """\
Find a task by a whole argument or metadata value, ID, unique key or request ID, ignoring
case and accents, and explain why it failed or waits. Errors, payloads that are not JSON,
and the names of typed tasks, groups and batches are not searched. For those, filter
all_tasks, as in the last two examples.
The table covers every namespace that you may read, and has one row for each task.
Without ORDER BY, completed tasks come last, and the others are ordered by due time.
"""
    + _describe_columns(SEARCH.columns),
    FIND_TASKS.format(value="ada@example.com")
    + """;

SELECT * FROM search WHERE value IN (42, 'order-42') AND state = 'dead';

SELECT id, value, input FROM search WHERE value LIKE 'ada%' LIMIT 20;

SELECT namespace, id, state FROM all_tasks WHERE last_error LIKE '%timeout%' OR group_name = 'ada';

SELECT namespace, id, state FROM all_tasks WHERE payload LIKE '%ada%' LIMIT 20;
""",
)


def find_topics(definitions: Sequence[TableDefinition], search: str) -> list[HelpTopic]:
    """Return the topics whose name matches a LIKE pattern, or else those that have a word starting with it.

    Every table name and column name is a topic too, although the table of contents omits it.
    """
    table_list = "".join(f"{table.name:18} {table.comment}\n" for table in definitions)
    tables_topic = HelpTopic("tables", table_list, "HELP 'tasks';\nHELP 'explanation';\n")
    topics = [BOUNDS, LIMITS, RECIPES, SEARCHING, tables_topic]

    search = search.lower()
    if search == "contents":
        return topics

    # The table `search` already has a topic.
    topics += (topic for topic in _describe_names(definitions) if topic.name != SEARCHING.name)

    pattern = LikePattern(search, "\\")
    matches_by_name = [topic for topic in topics if pattern.matches(topic.name)]
    if matches_by_name:
        return matches_by_name

    # The leading spaces restrict a match to the start of a word.
    return [topic for topic in topics if f" {search}" in f" {topic.name} {topic.description}".lower()]


def _describe_names(definitions: Sequence[TableDefinition]) -> Iterator[HelpTopic]:
    """Yield one topic for each name. A table takes precedence over an unrelated column of the same name."""
    table_texts: dict[str, str] = {}
    # For each column name, the names of the tables that have it, grouped by the column's comment.
    meanings: dict[str, dict[str, list[str]]] = {}
    for table in definitions:
        base = table.base if isinstance(table, View) and table.view else table
        columns = (*table.columns, *table.computed, *base.unlisted)
        table_texts[table.name] = f"{table.comment}\n{_describe_columns(columns)}"
        for column in columns:
            tables_by_comment = meanings.setdefault(column.name, {})
            tables_by_comment.setdefault(column.comment, []).append(table.name)

    for name in sorted({*table_texts, *meanings}):
        if name in table_texts:
            description = table_texts[name]
        else:
            description = "".join(
                f"Column of {', '.join(table_names)}:\n  {comment}\n"
                for comment, table_names in meanings[name].items()
            )
        yield HelpTopic(name, description, _find_example(name))


def _find_example(name: str) -> str:
    """Return the first recipe that uses the table or column ``name``, or an empty string."""
    # The first recipe is the search, which selects its columns without naming them.
    search_recipe, *other_recipes = RECIPES.example.split("\n\n")
    if SEARCH.column(name):
        return f"{search_recipe.strip()}\n"

    for recipe in other_recipes:
        if name in re.findall(r"\w+", recipe):
            return f"{recipe.strip()}\n"
    return ""
