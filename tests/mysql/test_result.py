"""Tests of the size of a result, on which the limits of both protocols depend."""

import pyarrow as pa
from hypothesis import given
from hypothesis import strategies as st

from z4sql.mysql.result import size_bytes

UNSELECTED = "x" * 100_000


@given(st.lists(st.none() | st.text(max_size=40), min_size=1), st.data())
def test_size_of_string_views_counts_only_the_selected_values(
    values: list[str | None], data: st.DataObject
) -> None:
    rows = data.draw(st.lists(st.integers(0, len(values) - 1), min_size=1))
    texts = pa.array([UNSELECTED, *values], pa.string_view())
    batch = pa.record_batch({"text": texts, "bytes": texts.cast(pa.binary_view())}).slice(1)
    reordered = pa.concat_batches([batch.slice(row, 1) for row in rows])

    for selected in (batch, batch.slice(rows[0]), reordered):
        value_bytes = sum(len(text.encode()) for text in selected["text"].to_pylist() if text)
        assert size_bytes(selected) == 2 * (value_bytes + 4 * selected.num_rows)
