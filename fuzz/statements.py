"""Fuzzes SQL statements. Usage: ``python -m fuzz.statements [libFuzzer options]``

Each input runs through the whole front end, directly and as a prepared statement. It must return a result or
raise an `SqlError` that is not internal.
"""

import asyncio
import sys

import atheris

with atheris.instrument_imports(include=["z4sql.mysql.statements"]):
    from fuzz.live import Budget, LiveFront, check_not_internal
    from fuzz.texts import generate_sql

_VALUES = ("it's \\ ' ?", 7, None, 1.5e300, b"\0'")
_AFTER = ("SHOW WARNINGS", "SELECT @@sql_mode, @@time_zone, DATABASE(), FOUND_ROWS(), NOW(6)", "EXECUTE p")
_live = LiveFront()
_loop = asyncio.new_event_loop()


async def _run(text: str) -> None:
    with Budget(text):
        check_not_internal(await _live.run(text), text)
    with Budget(text):
        # The session must remain usable after the statement.
        check_not_internal(await _live.run("PREPARE p FROM 'SELECT 1'", text, *_AFTER[:2]), text)
        check_not_internal(await _live.run(f"PREPARE p FROM {_quote(text)}", _AFTER[2]), text)
        check_not_internal(await _live.run_prepared(text, _VALUES), text)


def _quote(text: str) -> str:
    return "'" + text.replace("\\", "\\\\").replace("'", "''") + "'"


def run_input(data: bytes) -> None:
    _loop.run_until_complete(_run(generate_sql(data)))


def main() -> None:
    atheris.Setup(sys.argv, run_input)
    atheris.Fuzz()


if __name__ == "__main__":
    main()
