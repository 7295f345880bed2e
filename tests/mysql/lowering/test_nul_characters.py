"""Tests that collations take the whole string into account, even if it contains a NUL character."""

from itertools import product
from pathlib import Path

import pytest

from tests.sql.service import create_service, run_query
from tests.tasks.stores import open_machine


@pytest.mark.parametrize("collation", ["0900_ai_ci", "0900_as_ci", "0900_as_cs", "general_ci", "bin"])
async def test_text_after_nul_is_compared(tmp_path: Path, collation: str) -> None:
    machine = open_machine(tmp_path)
    service, _ = create_service(machine)
    text = f"'É\\0x' COLLATE utf8mb4_{collation}"
    expected = {
        f"{text} = 'É'": False,
        f"{text} = 'É\\0y'": False,
        f"{text} = 'é\\0X'": collation.endswith("ci"),
        f"{text} = 'e\\0x'": collation in ("0900_ai_ci", "general_ci"),
        f"{text} < 'É\\0y'": True,
        f"{text} > 'É'": True,
        f"{text} LIKE '%x'": True,
        f"{text} LIKE 'É_x'": True,
        f"LOCATE('x', {text}) = 3": True,
    }
    (row,) = await run_query(service, f"SELECT {', '.join(expected)}")
    assert dict(zip(expected, row, strict=True)) == expected
    # These strings include the characters that stand in for NUL while a string is normalized.
    words = ["É" + "".join(letters) for letters in product(("\\0", "\x01", "\x02", "\x03", "ß"), repeat=2)]
    table = " UNION ALL ".join(f"SELECT '{word}' AS w" for word in words)
    sql = f"SELECT COUNT(DISTINCT w COLLATE utf8mb4_{collation}) FROM ({table}) t"
    assert await run_query(service, sql) == [(len(words),)]
    service.close()
    machine.close()
