"""Tests for the console's input parsing, search and export modules, run in Node.js without a browser."""

import csv
import json
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.node import NODE
from tests.sql.planner_tables import create_evaluator
from tests.sql.service import create_service, run_query
from tests.tasks.stores import add_tasks, open_machine
from z4sql.mysql.binder.bind import bind
from z4sql.mysql.context import StatementContext
from z4sql.mysql.parser.grammar import parse
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.catalog.z4_tables import TASKS
from z4sql.sql.planner.mistakes import find_mistakes
from z4sql.sql.planner.planner import Planner
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US, NewTask
from z4sql.times import format_rate

pytestmark = [pytest.mark.system, pytest.mark.skipif(NODE is None, reason="Node.js 26 is not installed")]
MODULES = Path(__file__).parents[4] / "z4sql" / "server" / "web" / "console"
NOW = "2026-12-24T08:30:00Z"


@pytest.fixture(scope="module")
def module_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Copy the console's scripts to a folder in which Node.js loads them as ES modules."""
    folder = tmp_path_factory.mktemp("modules")
    for file in MODULES.glob("*.js"):
        shutil.copy(file, folder)
    (folder / "package.json").write_text('{"type": "module"}')
    return folder


def run_script(module_dir: Path, module: str, script: str, provided: object) -> object:
    """Run the JavaScript function body ``script`` in Node.js, and return its result.

    The script can access the exports of the file ``module`` through the variable ``module``, and the value
    ``provided`` through the variable ``given``.
    """
    whole = f"""
        Object.defineProperty(globalThis, "localStorage", {{ value: {{ getItem: () => null }} }});
        const module = await import("./{module}");
        const work = (given) => {{ {script} }};
        process.stdout.write(JSON.stringify(await work({json.dumps(provided)})), () => process.exit());
    """
    command = [str(NODE), "--input-type=module", "--eval", whole]
    done = subprocess.run(command, cwd=module_dir, capture_output=True, text=True, timeout=60)
    assert done.returncode == 0, done.stderr
    return json.loads(done.stdout)


def test_time_range_omits_its_dates_only_when_both_are_today(module_dir: Path) -> None:
    script = """
        const now = Date.parse(given);
        Date.now = () => now;
        return [1, 24, -24].map((hours) => module.formatTimeRange(now, now + hours * 3_600_000));
    """
    assert run_script(module_dir, "times.js", script, NOW) == [
        "08:30:00 to 09:30:00",
        "2026-12-24 08:30:00 to 2026-12-25 08:30:00",
        "2026-12-24 08:30:00 to 2026-12-23 08:30:00",
    ]


TIMES = {
    "+2h": "2026-12-24T10:30:00Z",
    "-4h": "2026-12-24T04:30:00Z",
    "2026-12-30 09:00": "2026-12-30T09:00:00Z",
    "2026-12-30 9:00": "2026-12-30T09:00:00Z",
    "2026-12-30T09:00:05.250+01:00": "2026-12-30T08:00:05.250Z",
    "2026-12-30": "2026-12-30T00:00:00Z",
    "18:00": "2026-12-24T18:00:00Z",
    "9:15:30": "2026-12-24T09:15:30Z",
}
INVALID_TIMES = (
    *("", "-", "Z", "9", "9:0", "tomorrow 9:00", "2 hours", "+1.5h", "+2w", "1h30m", "+1:30", "+01:00"),
    *("30.12.2026", "12/30/2026", "2026-12-30 9 pm", "2026-12-30 25:00", "2026-02-30", "2026-13-01"),
)


def test_time_parser_accepts_valid_input_and_returns_null_otherwise(module_dir: Path) -> None:
    wrong = f"""
        const now = Date.parse("{NOW}");
        return given.filter(([text, at]) => module.parseTimeInput(text, now) !== (at && Date.parse(at)));
    """
    assert (
        run_script(module_dir, "times.js", wrong, [*TIMES.items(), *((text, None) for text in INVALID_TIMES)])
        == []
    )


def test_axis_label_has_a_year_unless_it_is_the_current_one(module_dir: Path) -> None:
    labels = f"""
        Date.now = () => Date.parse("{NOW}");
        return given.map((day) => module.formatDay(Date.parse(day)));
    """
    days = ["2025-12-31", "2026-12-31", "2027-12-31"]
    assert run_script(module_dir, "times.js", labels, days) == ["2025-12-31", "12-31", "2027-12-31"]


def test_csv_export_escapes_spreadsheet_formulas(module_dir: Path) -> None:
    formulas = ["=1+1", "+1+1", "@SUM(A1)", "-2+3+cmd|' /C calc'!A0", "-1-1", "\t=1+1", " =1", '-"x"']
    harmless = ["-5", "-0.25", "-9007199254740993", "a=1", "Zürich", "", -5]
    written = run_script(
        module_dir,
        "download.js",
        'return module.toCsv(["cell"], given)',
        [[each] for each in formulas + harmless],
    )
    cells = [cell for (cell,) in csv.reader(str(written).splitlines())]
    assert cells == ["cell", *(f"'{each}" for each in formulas), *map(str, harmless)]


def test_csv_export_does_not_hang_on_a_long_cell_that_resembles_a_number(module_dir: Path) -> None:
    script = 'return module.toCsv(["cell"], [[`-${"0".repeat(given)}x`]])'
    assert f"'-{'0' * 1_000_000}x" in str(run_script(module_dir, "download.js", script, 1_000_000))


def test_csv_export_distinguishes_null_from_the_empty_string(module_dir: Path) -> None:
    written = run_script(module_dir, "download.js", 'return module.toCsv(["cell"], given)', [[""], [None]])
    assert written == 'cell\r\n""\r\n\r\n'


def test_json_is_indented_without_changing_its_tokens(module_dir: Path) -> None:
    text = '{"b":[19.90, 1e400,12345e7],"2":{},"b":"a, \\"[x]\\": \\u00e9"}'
    script = "return module.formatPayload({ payload: btoa(given) }).payload"
    assert run_script(module_dir, "payloads.js", script, text).splitlines() == [
        *("{", '  "b": [', "    19.90,", "    1e400,", "    12345e7", "  ],", '  "2": {},'),
        *('  "b": "a, \\"[x]\\": \\u00e9"', "}"),
    ]


def test_configured_values_are_not_rounded(module_dir: Path) -> None:
    durations = {"10 d 12 h": 907_200_000, "10 h 30 min": 37_800_000, "1 s 500 ms": 1_500, "0 ms": 0}
    rates = [100 / 60, 100 / 420, 1 / 7, 10 / 604_800, 0.123456]
    script = """
        const [texts, rates] = given;
        const parsed = texts.map(module.parseDuration);
        return [parsed, parsed.slice(0, 4).map(module.formatExactDuration), rates.map(module.formatRate)];
    """
    assert run_script(module_dir, "times.js", script, [[*durations, "7", "1d 2", "3M", "-1s"], rates]) == [
        [*durations.values(), None, None, None, None],
        list(durations),
        [format_rate(rate) for rate in rates],
    ]


def test_local_time_that_is_skipped_or_repeated_needs_an_offset(
    module_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("TZ", "America/New_York")
    script = """
        localStorage.setItem = () => {};
        module.setLocal(true);
        return given.map((text) => module.parseTimeInput(text) && module.toInputBound(text));
    """
    times = ["2027-03-14 02:30", "2027-11-07 01:30", "2027-11-07 01:30-05:00", "2027-11-07 02:30"]
    expected = [None, None, "2027-11-07T06:30:00.000Z", "2027-11-07 02:30"]
    assert run_script(module_dir, "times.js", script, times) == expected


def build_conditions(module_dir: Path, inputs: list[str]) -> dict[str, str]:
    """Return the SQL condition of each input of the Find box, for the namespaces a and b."""
    script = 'return given.map((q) => new module.TaskSelection({ ns: "a, b", q }).where)'
    conditions = run_script(module_dir, "selection.js", script, inputs)
    assert isinstance(conditions, list)
    return dict(zip(inputs, conditions, strict=True))


async def test_find_matches_arguments_and_metadata_by_the_same_wildcards(
    module_dir: Path, tmp_path: Path
) -> None:
    values = [
        "ana",
        "Ana@x.org",
        "diana@x.org",
        "diana",
        'say "ana',
        "\nada",
        "nada",
        "a, b",
        "an_",
        "José\n",
    ]
    expected = {
        "ana": ["ana"],
        "ANA*": ["ana", "Ana@x.org"],
        "*ana": ["ana", "diana", 'say "ana'],
        "*ana@*": ["Ana@x.org", "diana@x.org"],
        "*nada*": ["nada"],
        "*,*": ["a, b"],
        "*[*": [],
        "an_*": ["an_"],
        "jose*": [],
        "JOSÉ*": ["José\n"],
        "josé": [],
        "aná": [],
    }
    machine = open_machine(tmp_path, offset_us=0)
    tasks = [NewTask("a", {"other": "z"}, json.dumps([value]).encode()) for value in values]
    tasks += [NewTask("b", {"other": "z", "k": value}) for value in values]
    add_tasks(machine, tasks)
    service, _ = create_service(machine)
    conditions = build_conditions(module_dir, [key + text for text in expected for key in ("", "k:")])
    for text, where in conditions.items():
        sql = f"SELECT COALESCE(metadata->>'$.k', payload_json->>'$[0]') FROM tasks WHERE {where}"
        key, _, pattern = text.rpartition(":")
        wanted = [(value,) for value in expected[pattern]] * (1 if key else 2)
        assert sorted(await run_query(service, sql)) == sorted(wanted), text
        assert not list(find_mistakes(bind(parse(sql), Z4Catalog(), "z4").query)), text
        assert ("keywords" in where) == (not key), "a search by key needs no payload"
    service.close()
    machine.close()


def test_find_searches_all_time_through_the_search_index(module_dir: Path) -> None:
    inputs = [
        *("ana@example.com", "user_id:ana@example.com", 'user_id:"Ana B"', "order:1234567", "1234567"),
        *("error:refused", '"Ana"', "region:eu user_id:ana", "50%_off", 'say "hi"', "Müller"),
        *("task:shop.charge", 'task:"shop.charge"', "400SHRWTA0TWT00000000S0000"),
    ]
    for text, where in build_conditions(module_dir, inputs).items():
        sql = f"SELECT id FROM tasks WHERE {where}"
        planner = Planner(bind(parse(sql), Z4Catalog(), "z4"), sql, StatementContext(0))
        (plan,) = planner.plan(StatementContext(0), create_evaluator()).references.values()
        assert plan.search and ("last_error" in where) == text.startswith("error:"), text
        assert all(one.from_us == 0 and one.to_us > MAX_DELIVER_AT_US - 1_000 for one in plan.ranges)


def test_export_and_task_page_select_every_stored_column(module_dir: Path) -> None:
    sql = f"SELECT {run_script(module_dir, 'api.js', 'return module.TASK_COLUMNS;', None)} FROM tasks"
    (block,) = bind(parse(sql), Z4Catalog(), "z4").blocks
    assert sorted(block.headers) == sorted(column.name for column in TASKS.columns)
