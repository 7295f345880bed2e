"""An annotation may name a type that only a type checker imports."""

from dataclasses import dataclass
from functools import partial
from typing import TYPE_CHECKING, TypedDict

import pytest
from pydantic import BaseModel

from z4sql.app import App
from z4sql.client.serialization.serializer import Serializer

if TYPE_CHECKING:
    from collections.abc import Sequence

type Ids = Sequence[int]


@dataclass
class Invoice:
    ids: Sequence[int]


class Model(BaseModel):
    ids: Sequence[int]


class Row(TypedDict):
    ids: Ids


def test_deferred_annotation_behaves_like_a_quoted_one() -> None:
    def deferred(ids: Sequence[int]) -> None: ...

    def quoted(ids: Sequence[int]) -> None: ...

    for function in (quoted, deferred):
        with pytest.raises(NameError, match=function.__name__):
            Serializer(function)


@pytest.mark.parametrize("kind", [Invoice, Model, Row, Ids, list[Invoice] | None])
def test_error_names_an_unresolved_type_inside_an_annotation(kind) -> None:
    def bill(value: kind) -> None: ...

    advice = "name 'Sequence' is not defined; .* TYPE_CHECKING"
    with pytest.raises(NameError, match=advice):
        Serializer(bill).check_annotations()
    with pytest.raises((NameError, TypeError), match=advice):
        Serializer(bill).encode_arguments(({"ids": [1]},), {})


def test_parameter_that_is_not_stored_may_have_an_unresolved_type() -> None:
    def deferred(pool: Sequence[int], order: int) -> int:
        return order

    def quoted[T](pool: "Sequence[int]", order: "T | int") -> "int":  # noqa: UP037
        return order

    app = App("shop")
    functions = [app.task(name=one.__name__)(partial(one, [])) for one in (deferred, quoted)]
    functions.append(app.task(name="injected", injected=["pool"])(partial(deferred, pool=[])))
    with app.capture():
        assert [function.enqueue(order=7).wait() for function in functions] == [7, 7, 7]
        with pytest.raises(TypeError, match="invalid argument 'order'"):
            functions[0].enqueue("seven")
