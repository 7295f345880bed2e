"""``z4t top``: shows a live version of the web console's overview in the terminal."""

from __future__ import annotations

import argparse
import json
import re
import ssl
import sys
import time
from collections.abc import Mapping, Sequence
from datetime import UTC, datetime
from http.client import HTTPConnection, HTTPException, HTTPSConnection
from typing import TYPE_CHECKING, Any, Final

from z4sql.cli.base.connection import ANSWER_TIMEOUT_S, TIMEOUT_S, order_endpoints, read_access
from z4sql.cli.base.errors import DENIED, OK, UNAVAILABLE, CommandError
from z4sql.cli.base.output import clean, format_count, print_json
from z4sql.cli.base.parser import Commands, add_command
from z4sql.cli.base.terminal import unescaped_stdout
from z4sql.times import format_duration

if TYPE_CHECKING:
    from rich.console import Group
    from rich.table import Table
    from rich.text import Text

    from z4sql.client.connection import Access

_EVERY_S: Final = 5.0
_RETRY_S: Final = 0.5
_STARTING_S: Final = 2.0
_BUSY_S: Final = 30.0
"""Time to wait for a reachable peer that has no overview yet, in seconds."""
_CHART_ROWS: Final = 6
_NAME_MAX: Final = 40
_INSTANT: Final = re.compile(r"\d{4}-\d\d-\d\dT[0-9:.]+Z")
_EIGHTHS: Final = " ▁▂▃▄▅▆▇█"
_KINDS: Final = (("done", "green"), ("due", "blue"), ("failing", "yellow"), ("dead", "red"))
_HTTP_DENIED: Final = (401, 403)

Told = Mapping[str, Any]
"""The decoded JSON response of ``GET /v1/overview``."""


class _NotYet(CommandError):
    """A peer was reached, but its SQL process is starting, or it is busy."""


def add(commands: Commands) -> None:
    """Register ``z4t top``."""

    parser = add_command(
        commands, "top", _top, "show a live view of alerts and task activity", example="z4t top --once"
    )
    parser.add_argument(
        "--once", action="store_true", help="print once and exit (default: only if stdout is not a terminal)"
    )


def _top(options: argparse.Namespace) -> int:
    shown = read_access(options)
    told = _first(options, shown)
    if options.output == "json":
        print_json(told)
        return OK
    from rich.console import Console

    console = Console(file=unescaped_stdout())
    if options.once or not sys.stdout.isatty():
        console.print(_page(told))
        return OK
    from rich.live import Live

    with Live(_page(told), console=console, screen=True, auto_refresh=False) as live:
        while True:
            time.sleep(_EVERY_S)
            try:
                told = _overview(options, shown)
                page = _page(told)
            except CommandError as problem:
                page = _page(told, str(problem))
            live.update(page, refresh=True)


def _first(options: argparse.Namespace, shown: Access) -> Told:
    """Fetch the initial overview, waiting a limited time for it to be complete.

    The peer computes the charts in the background, which takes a while just after it starts.
    """
    begun_s = time.monotonic()
    while True:
        passed_s = time.monotonic() - begun_s
        try:
            told = _overview(options, shown)
            patience_s = TIMEOUT_S if told["chart_error"] else _BUSY_S
            if told["is_complete"] or passed_s >= (options.timeout_s or patience_s):
                return told
        except CommandError as problem:
            patience_s = _BUSY_S if isinstance(problem, _NotYet) else _STARTING_S
            if problem.code != UNAVAILABLE or passed_s >= (options.timeout_s or patience_s):
                raise
        time.sleep(_RETRY_S)


def _overview(options: argparse.Namespace, shown: Access) -> Told:
    """Fetch ``/v1/overview`` from the preferred endpoint.

    Raises:
        CommandError: If no peer returns the overview or access is denied.
    """
    address = order_endpoints(options)[0]
    host, _, port = address.rpartition(":")
    connection: HTTPConnection
    if shown.tls is None:
        connection = HTTPConnection(host.strip("[]"), int(port), timeout=ANSWER_TIMEOUT_S)
    else:
        context = ssl.create_default_context(cafile=shown.tls.ca_file)
        if shown.tls.certificate_file:
            context.load_cert_chain(shown.tls.certificate_file, shown.tls.key_file)
        connection = HTTPSConnection(host.strip("[]"), int(port), timeout=ANSWER_TIMEOUT_S, context=context)
    try:
        connection.request(
            "GET", "/v1/overview", headers=dict(shown.metadata(address, options.cluster_id) or ())
        )
        response = connection.getresponse()
        answer = json.loads(response.read())
    except (OSError, HTTPException, ValueError) as problem:
        raise _NotYet(f"cannot fetch the overview from {address}: {problem}", UNAVAILABLE) from None
    finally:
        connection.close()
    if response.status in _HTTP_DENIED:
        raise CommandError(str(answer["message"]), DENIED)
    if response.status != 200:
        raise _NotYet(str(answer.get("message", response.reason)), UNAVAILABLE)
    return dict(answer)


def _page(told: Told, problem: str = "") -> Group:
    from rich.console import Group
    from rich.text import Text

    told, problem = _clean_strings(told), clean(problem)
    now = datetime.fromisoformat(told["at"])
    lines = [Text(f"z4  {now:%Y-%m-%d %H:%M:%S} UTC", "bold"), _numbers(told)]
    if problem:
        lines.append(Text(f"showing stale data: {problem}", "red"))
    lines.append(Text())
    for trouble in told["alerts"]:
        said = _INSTANT.sub(lambda at: f"{datetime.fromisoformat(at[0]):%Y-%m-%d %H:%M} UTC", trouble["text"])
        lines.append(Text.assemble(("! ", "bold red"), (_short(trouble["about"]), "bold"), " ", said))
    if not told["alerts"]:
        unknown = told["chart_error"] or "counting tasks"
        lines.append(Text("no alerts", "green") if told["is_complete"] else Text(unknown, "yellow"))
    parts: list[Text | Table] = [*lines, Text(), *_chart(told), Text(), _namespaces(told, now)]
    if told["errors"]:
        parts += [Text(), _errors(told, now)]
    return Group(*parts)


def _clean_strings(value: Any) -> Any:
    """Escape the control characters in all strings of a JSON value."""
    if isinstance(value, Mapping):
        return {name: _clean_strings(item) for name, item in value.items()}
    if isinstance(value, list):
        return [_clean_strings(item) for item in value]
    return clean(value) if isinstance(value, str) else value


def _numbers(told: Told) -> Text:
    from rich.text import Text

    consumers = told["consumers"]
    return Text(
        ", ".join(
            (
                f"{told['overdue']} overdue",
                f"{told['running']} running",
                "consumers unknown" if consumers is None else format_count(consumers, "consumer"),
                f"{told['done_last_hour']} done in the last hour",
                f"{told['dead']} dead",
            )
        )
    )


def _chart(told: Told) -> list[Text]:
    """Render a stacked bar chart of tasks by due time, with one column per time step."""
    from rich.text import Text

    step_s = told["step_s"]
    first, last = (int(datetime.fromisoformat(told[end]).timestamp()) // step_s for end in ("from", "to"))
    bars: list[Sequence[int]] = [told["bars"].get(str(slot), (0, 0, 0, 0)) for slot in range(first, last + 1)]
    highest = max(map(sum, bars))
    rows = []
    for row in reversed(range(_CHART_ROWS)):
        line = Text()
        for bar in bars:
            height = sum(bar) * _CHART_ROWS / max(highest, 1)
            line.append(_EIGHTHS[round(8 * min(max(height - row, 0), 1))], _colour(bar, row, height))
        rows.append(line)
    axis = Text("-6 h".ljust(len(bars) // 2) + "now" + "+6 h".rjust(len(bars) - len(bars) // 2 - 3), "dim")
    legend = Text(f"peak {highest} tasks per {step_s // 60} min: ", "dim")
    for kind, colour in _KINDS:
        legend.append(f"{kind} ", colour)
    return [*rows, axis, legend]


def _colour(bar: Sequence[int], row: int, height: float) -> str:
    """Return the color of the task category that occupies `row` in a stacked bar."""
    reached_part = 0.0
    for count, (_, colour) in zip(bar, _KINDS, strict=True):
        reached_part += count / max(sum(bar), 1)
        if reached_part * height > min(row + 0.5, height * 0.999):
            return colour
    return _KINDS[-1][1]


def _namespaces(told: Told, now: datetime) -> Table:
    from rich.text import Text

    table = _table("NAMESPACE", "WAITING", "RUNNING", "DEAD", "OVERDUE", "OVERDUE BY", "CONSUMERS")
    for one in told["namespaces"]:
        since = one["due_since"]
        table.add_row(
            Text(one["name"]),
            *(str(one[name]) for name in ("scheduled", "leased", "dead", "overdue")),
            "paused" if one["paused"] else "" if since is None else _ago(since, now),
            "?" if one["consumers"] is None else str(one["consumers"]),
            style="dim" if one["paused"] else "bold" if one["alert_kind"] else None,
        )
    return table


def _errors(told: Told, now: datetime) -> Table:
    from rich.text import Text

    table = _table("ERROR", "TASKS", "LAST SEEN")
    for one in told["errors"]:
        table.add_row(
            Text(f"{', '.join(map(_short, one['namespaces']))}: {one['example']}"),
            str(one["tasks"]),
            _ago(one["last"], now),
        )
    return table


def _table(first: str, *numbers: str) -> Table:
    from rich.table import Table

    # The first column gets the width that the numbers leave, and is truncated to fit.
    table = Table(box=None, pad_edge=False, header_style="dim", expand=True)
    table.add_column(first, overflow="ellipsis", no_wrap=True, ratio=1)
    for name in numbers:
        table.add_column(name, justify="right", no_wrap=True)
    return table


def _short(name: str) -> str:
    return name if len(name) <= _NAME_MAX else name[: _NAME_MAX - 1] + "…"


def _ago(instant: str, now: datetime) -> str:
    return format_duration(now - datetime.fromisoformat(instant).astimezone(UTC))
