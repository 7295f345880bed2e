"""Selects tasks with the SQL condition of ``--where``, which a peer evaluates."""

import argparse
import json
import re
import time
from collections.abc import Collection, Iterator, Sequence
from typing import Any, Final, NamedTuple

from z4sql.cli.base.connection import TIMEOUT_S, get_connection, order_endpoints
from z4sql.cli.base.errors import FAILED, USAGE, CommandError
from z4sql.cli.base.parser import STATES, read_range_flags
from z4sql.cli.tasks.id_changes import read_tasks
from z4sql.client import Task
from z4sql.client.transports.base import AttemptFailed
from z4sql.patterns import WILDCARD, is_pattern

_MAX_ROWS: Final = 10_000
_QUERY_TIMEOUT_S: Final = 600.0
"""The default time to wait for a query. The peer's statement timeout is usually shorter."""
_RETRY_INTERVAL_S: Final = 0.2
_ID_LENGTH: Final = 26
_SYNTAX_ERROR: Final = re.compile(
    r"error in your SQL syntax.*? near '(.*?)\s?(?:LIMIT 0)?' at line", re.DOTALL
)
"""Matches error 1064, and the part of the condition from which it is invalid."""
_SUGGESTED_QUERY: Final = re.compile(
    r"Suggested query: (?:EXPLAIN FORMAT=JSON )?SELECT 1 FROM all_tasks WHERE (.*)\sLIMIT 0$", re.DOTALL
)
"""Matches the peer's correction of the query that checks a condition."""

# A response has few rows, so each row holds all tasks of one namespace and state. Unlike GROUP_CONCAT,
# JSON_ARRAYAGG never truncates. The namespace is compared as bytes, because SQL ignores trailing spaces.
# The line break ends a comment in the condition.
_QUERY: Final = """
SELECT HEX(namespace), state, COUNT(*),
  IF(state IN ({wanted}), JSON_ARRAYAGG(IF(state IN ({wanted}), CONCAT(deliver_at, id), NULL)), '[]')
FROM all_tasks WHERE namespace LIKE ? AND {filter} AND ({condition}
) GROUP BY HEX(namespace), state
"""


class Selection(NamedTuple):
    """The tasks that match a condition.

    Attributes:
        counts: The number of tasks by namespace and state.
        entries: The due time and the ID of each wanted task, as one string, by namespace and state.
    """

    counts: dict[tuple[str, str], int]
    entries: dict[tuple[str, str], list[str]]

    def list_ids(self, states: Collection[str]) -> list[tuple[str, list[str]]]:
        """Return each namespace with the IDs of its tasks in `states`, in the order of a listing."""
        merged: dict[str, list[str]] = {}
        for (namespace, state), entries in self.entries.items():
            if state in states and entries:
                merged.setdefault(namespace, []).extend(entries)
        return [(name, [entry[-_ID_LENGTH:] for entry in sorted(merged[name])]) for name in sorted(merged)]


def select_tasks(options: argparse.Namespace, pattern: str, wanted: Sequence[str] = STATES) -> Selection:
    """Return all tasks of `pattern` that match ``--where`` and ``--state``.

    Tasks whose state is not in `wanted` are only counted.

    Raises:
        CommandError: The condition is invalid, or the result may be wrong or incomplete.
    """
    condition = options.where.rstrip("; \t\r\n")
    if not condition:
        raise CommandError("--where: the condition is empty. To select every task, write TRUE", USAGE)
    filters = read_range_flags(options)
    if filters.pop("metadata") != "all" or any(value is not None for value in filters.values()):
        raise CommandError(
            "--where cannot be combined with --from, --to, --metadata, --name or --fingerprint. Add them to "
            "the condition",
            USAGE,
        )

    # A text such as `1) OR (1` would leave its parentheses. It is a syntax error here, where it has none.
    explained = _query(options, f"EXPLAIN FORMAT=JSON SELECT 1 FROM all_tasks WHERE {condition}\nLIMIT 0")  # noqa: S608
    ((plan,),) = explained["rows"]
    for step in json.loads(plan)["query_block"]["steps"]:
        if step["step"] == "caution":
            raise CommandError(f"--where: {step['detail']}", USAGE)

    like = re.sub(r"[\\%_]", r"\\\g<0>", pattern.removesuffix(WILDCARD))
    if is_pattern(pattern):
        like += "%"
    states = getattr(options, "states", ())
    state_filter = f"state IN ({_quote(states)})" if states else "TRUE"
    query = _QUERY.format(wanted=_quote(wanted), filter=state_filter, condition=condition)
    result = _query(options, query, like)

    if result["warnings"]:
        warnings = "; ".join(dict.fromkeys(warning["message"] for warning in result["warnings"][:3]))
        raise CommandError(f"--where: the query has a warning, so no task was selected: {warnings}")
    if result["truncated"]:
        raise CommandError(
            "--where: too many tasks match, so none was selected. The limit is about 290,000. Divide them "
            "with a condition on deliver_at, or name fewer namespaces"
        )

    selection = Selection({}, {})
    for hexadecimal, state, count, entries in sorted(result["rows"]):
        namespace = bytes.fromhex(hexadecimal).decode()
        selection.counts[namespace, state] = count
        selection.entries[namespace, state] = json.loads(entries)
    return selection


def read_matching(options: argparse.Namespace, pattern: str, *, with_payload: bool) -> Iterator[Task]:
    """Yield the tasks of `pattern` that match ``--where`` and ``--state``, one namespace after another."""
    states = options.states or STATES
    for namespace, task_ids in select_tasks(options, pattern).list_ids(states):
        yield from read_tasks(
            options, namespace, task_ids, states, with_payload=with_payload, allow_stale=options.allow_stale
        )


def _quote(states: Sequence[str]) -> str:
    return ", ".join(f"'{state}'" for state in states)


def _query(options: argparse.Namespace, query: str, *params: str) -> dict[str, Any]:
    """Run a query on the first endpoint that serves SQL, and return the response of ``/v1/sql``."""
    consistency = "local" if getattr(options, "allow_stale", False) else "linearizable"
    request = {"query": query, "params": params, "max_rows": _MAX_ROWS, "consistency": consistency}
    result = _send(options, request)

    if "rows" not in result:
        # SQLSTATE class 42 covers syntax errors and unknown names.
        code = USAGE if result.get("state", "").startswith("42") else FAILED
        message = _SUGGESTED_QUERY.sub(r"Suggested condition: \1", result["message"])
        if syntax_error := _SYNTAX_ERROR.search(message):
            place = f"near '{syntax_error[1]}'" if syntax_error[1] else "at its end"
            message = (
                f"the condition has a syntax error {place}. It must be one SQL expression, without WHERE, "
                "LIMIT or ORDER BY"
            )
        raise CommandError(f"--where: {message}", code)
    return result


def _send(options: argparse.Namespace, request: dict[str, Any]) -> dict[str, Any]:
    # Other calls go to the leader, but SQL may be enabled on only some peers.
    deadline_s = time.monotonic() + (options.timeout_s or TIMEOUT_S)
    while True:
        failures = []
        for endpoint in order_endpoints(options):
            try:
                timeout_s = options.timeout_s or _QUERY_TIMEOUT_S
                return get_connection(options).post_json(endpoint, "/v1/sql", request, timeout_s)
            except AttemptFailed as failure:
                if not failure.is_retryable:
                    raise failure.to_error() from None
                failures.append(failure)

        is_disabled = all(failure.reason == "SQL_OFF" for failure in failures)
        if is_disabled or time.monotonic() >= deadline_s:
            raise failures[0].to_error()
        time.sleep(_RETRY_INTERVAL_S)
