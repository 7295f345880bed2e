"""Runs every recipe of the page "SQL recipes", and compares the result with the documented one.

``Z4_REWRITE_COOKBOOK=1 pytest tests/sql/test_cookbook.py`` regenerates the documented results. Review the
diff afterward.
"""

import os
from pathlib import Path

from tests.sql.cookbook import PAGE, CookbookRunner, recipes


async def test_every_recipe_returns_its_documented_result(tmp_path: Path) -> None:
    found = recipes(PAGE)
    assert len(found) >= 5
    assert len(found) == PAGE.read_text().count("```sql"), "each statement is followed by its answer"
    kitchen = CookbookRunner(tmp_path / "state")
    try:
        responses = [await kitchen.run_query(recipe.sql) for recipe in found]
    finally:
        kitchen.close()
    if os.environ.get("Z4_REWRITE_COOKBOOK"):
        page = PAGE.read_text()
        for recipe, response in zip(found, responses, strict=True):
            page = page.replace(
                f"{recipe.sql}```\n\n```text\n{recipe.answer}```",
                f"{recipe.sql}```\n\n```text\n{response}```",
                1,
            )
        PAGE.write_text(page)
    for recipe, response in zip(found, responses, strict=True):
        assert response == recipe.answer, recipe.sql
