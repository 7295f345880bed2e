"""Tests for the definitions of tables."""

from dataclasses import replace

import pytest

from z4sql.mysql.values.types import ColumnDefinition, Kind, SqlType, TableDefinition


@pytest.mark.parametrize("section", ["columns", "computed", "unlisted"])
def test_duplicate_column_is_rejected_with_its_name(section: str) -> None:
    column = ColumnDefinition("total", SqlType(Kind.INT), "int")
    table = TableDefinition("shop", "orders", (column,))
    with pytest.raises(ValueError, match="table orders has 2 columns named total"):
        replace(table, **{section: (*getattr(table, section), replace(column, name="Total"))})
