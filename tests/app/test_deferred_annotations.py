"""An annotation may name a type that only a type checker imports."""

from typing import TYPE_CHECKING

import pytest

from z4sql.client.serialization.serializer import Serializer

if TYPE_CHECKING:
    from collections.abc import Sequence


def test_deferred_annotation_behaves_like_a_quoted_one() -> None:
    def deferred(ids: Sequence[int]) -> None: ...

    def quoted(ids: Sequence[int]) -> None: ...

    for function in (quoted, deferred):
        with pytest.raises(NameError, match=function.__name__):
            Serializer(function)
