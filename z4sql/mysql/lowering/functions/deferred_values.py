"""The function through which the engine fetches the values of deferred columns."""

from collections.abc import Callable, Sequence
from contextvars import ContextVar

import pyarrow as pa

from z4sql.mysql.lowering.deferred import FETCH_FUNCTION
from z4sql.mysql.lowering.functions.python_code import over_columns

deferred_source: ContextVar[Callable[[Sequence[str | None]], list[str | None]]] = ContextVar(
    "deferred_source"
)
"""The function that fetches deferred values for the query that runs in this thread."""


@over_columns(FETCH_FUNCTION, "VARCHAR", "VARCHAR", warns=False)
def _fetch_column(keys: pa.ChunkedArray) -> pa.Array:
    return pa.array(deferred_source.get()(keys.to_pylist()), pa.string())
