"""``z4t top``: shows a live version of the web console's overview in the terminal."""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime, timedelta
from typing import TYPE_CHECKING, Any, Final

from z4sql.cli.base.connection import (
    RESPONSE_TIMEOUT_S,
    TIMEOUT_S,
    get_connection,
    order_endpoints,
)
from z4sql.cli.base.errors import DENIED, OK, UNAVAILABLE, CommandError
from z4sql.cli.base.output import clean, format_count, print_json
from z4sql.cli.base.parser import Commands, add_command
from z4sql.cli.base.terminal import unescaped_stdout
from z4sql.times import format_duration

if TYPE_CHECKING:
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text


_REFRESH_INTERVAL_S: Final = 5.0
_POLL_INTERVAL_S: Final = 0.5
_READY_TIMEOUT_S: Final = 30.0
"""How long to wait for a reachable peer to compute its first overview, in seconds."""
_CHART_ROWS: Final = 6
_MAX_NAME_LENGTH: Final = 40
_TIMESTAMP: Final = re.compile(r"\d{4}-\d\d-\d\dT[0-9:.]+Z")
_EIGHTHS: Final = " ▁▂▃▄▅▆▇█"
_KINDS: Final = (("done", "green"), ("due", "blue"), ("failing", "yellow"), ("dead", "red"))

Overview = Mapping[str, Any]
"""The decoded JSON response of ``GET /v1/overview``."""


class _OverviewNotReady(CommandError):
    """A peer cannot return the overview yet because it is busy or its SQL process is still starting."""


def add(commands: Commands) -> None:
    """Register ``z4t top``."""

    parser = add_command(
        commands, "top", _top, "show a live view of alerts and task activity", example="z4t top --once"
    )
    parser.add_argument(
        "--once", action="store_true", help="print once and exit (default: only if stdout is not a terminal)"
    )


def _top(options: argparse.Namespace) -> int:
    overview = _wait_for_overview(options)
    if options.output == "json":
        print_json(overview)
        return OK
    from rich.console import Console

    console = Console(file=unescaped_stdout())
    if options.once or not sys.stdout.isatty():
        console.print(_render_page(overview))
        return OK
    from rich.live import Live

    with Live(_render_page(overview), console=console, screen=True, auto_refresh=False) as live:
        while True:
            time.sleep(_REFRESH_INTERVAL_S)
            try:
                overview = _fetch_overview(options)
                page = _render_page(overview)
            except CommandError as problem:
                page = _render_page(overview, str(problem))
            live.update(page, refresh=True)


def _wait_for_overview(options: argparse.Namespace) -> Overview:
    """Fetch the initial overview, waiting a limited time for it to be complete.

    The peer computes the charts in the background, which takes a while just after it starts.
    """
    started_s = time.monotonic()
    while True:
        elapsed_s = time.monotonic() - started_s
        try:
            overview = _fetch_overview(options)
            timeout_s = TIMEOUT_S if overview["chart_error"] else _READY_TIMEOUT_S
            if overview["is_complete"] or elapsed_s >= (options.timeout_s or timeout_s):
                return overview
        except _OverviewNotReady:
            if elapsed_s >= (options.timeout_s or _READY_TIMEOUT_S):
                raise
        time.sleep(_POLL_INTERVAL_S)


def _fetch_overview(options: argparse.Namespace) -> Overview:
    """Fetch ``/v1/overview`` from the cluster.

    Raises:
        CommandError: If no peer returns the overview or access is denied.
    """
    from z4sql.client.errors import AccessDenied, Z4Error

    order_endpoints(options)
    try:
        body = get_connection(options).get_json("/v1/overview", RESPONSE_TIMEOUT_S)
    except (Z4Error, ValueError) as error:
        if isinstance(error, AccessDenied):
            raise CommandError(str(error), DENIED) from None
        raise _OverviewNotReady(f"cannot fetch the overview: {error}", UNAVAILABLE) from None
    return dict(body)


def _render_page(overview: Overview, problem: str = "") -> Group:
    from rich.console import Group
    from rich.text import Text

    overview, problem = _clean_strings(overview), clean(problem)
    now = datetime.fromisoformat(overview["at"])
    lines = [Text(f"z4  {now:%Y-%m-%d %H:%M:%S} UTC", "bold"), _render_totals(overview)]
    if problem:
        lines.append(Text(f"showing stale data: {problem}", "red"))
    lines.append(Text())
    for alert in overview["alerts"]:
        message = _TIMESTAMP.sub(
            lambda at: f"{datetime.fromisoformat(at[0]):%Y-%m-%d %H:%M} UTC", alert["text"]
        )
        lines.append(Text.assemble(("! ", "bold red"), (_truncate(alert["about"]), "bold"), " ", message))
    if not overview["alerts"]:
        unknown = overview["chart_error"] or "counting tasks"
        lines.append(Text("no alerts", "green") if overview["is_complete"] else Text(unknown, "yellow"))
    parts: list[Text | Table] = [
        *lines,
        Text(),
        *_render_chart(overview),
        Text(),
        _render_namespaces(overview, now),
    ]
    if overview["errors"]:
        parts += [Text(), _render_errors(overview, now)]
    return Group(*parts)


def _clean_strings(value: Any) -> Any:
    """Escape the control characters in all strings of a JSON value."""
    if isinstance(value, Mapping):
        return {name: _clean_strings(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_clean_strings(item) for item in value]
    return clean(value) if isinstance(value, str) else value


def _render_totals(overview: Overview) -> Text:
    from rich.text import Text

    consumers = overview["consumers"]
    return Text(
        ", ".join(
            (
                f"{overview['overdue']} overdue",
                f"{overview['running']} running",
                "consumers unknown" if consumers is None else format_count(consumers, "consumer"),
                f"{overview['done_last_hour']} done in the last hour",
                f"{overview['dead']} dead",
            )
        )
    )


def _render_chart(overview: Overview) -> list[Text]:
    """Render a stacked bar chart of tasks by due time, with one column per time step."""
    from rich.text import Text

    step_s = overview["step_s"]
    first, last = (int(datetime.fromisoformat(overview[end]).timestamp()) // step_s for end in ("from", "to"))
    bars: list[Sequence[int]] = [
        overview["bars"].get(str(slot), (0, 0, 0, 0)) for slot in range(first, last + 1)
    ]
    highest = max(map(sum, bars))
    rows = []
    for row in reversed(range(_CHART_ROWS)):
        line = Text()
        for bar in bars:
            height = sum(bar) * _CHART_ROWS / max(highest, 1)
            line.append(_EIGHTHS[round(8 * min(max(height - row, 0), 1))], _choose_color(bar, row, height))
        rows.append(line)
    step, middle = timedelta(seconds=step_s), len(bars) // 2
    window = format_duration(middle * step)
    axis = Text(f"-{window}".ljust(middle) + "now" + f"+{window}".rjust(len(bars) - middle - 3), "dim")
    legend = Text(f"peak {highest} tasks per {format_duration(step)}: ", "dim")
    for kind, color in _KINDS:
        legend.append(f"{kind} ", color)
    return [*rows, axis, legend]


def _choose_color(bar: Sequence[int], row: int, height: float) -> str:
    """Return the color of the task category that occupies `row` in a stacked bar."""
    reached_part = 0.0
    for count, (_, color) in zip(bar, _KINDS, strict=True):
        reached_part += count / max(sum(bar), 1)
        if reached_part * height > min(row + 0.5, height * 0.999):
            return color
    return _KINDS[-1][1]


def _render_namespaces(overview: Overview, now: datetime) -> Table:
    from rich.text import Text

    table = _create_table("NAMESPACE", "WAITING", "RUNNING", "DEAD", "OVERDUE", "OVERDUE BY", "CONSUMERS")
    for row in overview["namespaces"]:
        since = row["due_since"]
        table.add_row(
            Text(row["name"]),
            *(str(row[name]) for name in ("scheduled", "leased", "dead", "overdue")),
            "paused" if row["paused"] else "" if since is None else _format_age(since, now),
            "?" if row["consumers"] is None else str(row["consumers"]),
            style="dim" if row["paused"] else "bold" if row["alert_kind"] else None,
        )
    return table


def _render_errors(overview: Overview, now: datetime) -> Table:
    from rich.text import Text

    table = _create_table("ERROR", "TASKS", "LAST SEEN")
    for row in overview["errors"]:
        table.add_row(
            Text(f"{', '.join(map(_truncate, row['namespaces']))}: {row['example']}"),
            str(row["tasks"]),
            _format_age(row["last"], now),
        )
    return table


def _create_table(first: str, *numbers: str) -> Table:
    from rich.table import Table

    # The first column gets the width that the numbers leave, and is truncated to fit.
    table = Table(box=None, pad_edge=False, header_style="dim", expand=True)
    table.add_column(first, overflow="ellipsis", no_wrap=True, ratio=1)
    for name in numbers:
        table.add_column(name, justify="right", no_wrap=True)
    return table


def _truncate(name: str) -> str:
    return name if len(name) <= _MAX_NAME_LENGTH else name[: _MAX_NAME_LENGTH - 1] + "…"


def _format_age(timestamp: str, now: datetime) -> str:
    return format_duration(now - datetime.fromisoformat(timestamp).astimezone(UTC))
