"""Classes whose instances JSON alone would change, and a comparison that is independent of z4's."""

from dataclasses import dataclass
from datetime import datetime, time
from enum import Enum, IntEnum, StrEnum
from typing import Any, Literal, NamedTuple, TypedDict

from pydantic import BaseModel, ConfigDict, Field, PrivateAttr, RootModel, computed_field


@dataclass(frozen=True)
class Paid:
    charge: str


@dataclass(frozen=True)
class Declined:
    charge: str


@dataclass
class Box[T]:
    item: T
    count: int = 0


class Span(NamedTuple):
    start: datetime
    days: int


class Color(StrEnum):
    RED = "red"


class Light(Enum):
    RED = "red"
    BOTH = (1, 2)


class Level(IntEnum):
    LOW = 1


class Text(TypedDict):
    at: str


class Moment(TypedDict):
    at: datetime


class Approved(BaseModel):
    by: str = ""


class Rejected(BaseModel):
    by: str = ""


class Escalated(Rejected):
    level: int


class Quote(BaseModel):
    total: int
    discount: int = Field(0, exclude=True)
    _cache: int = PrivateAttr(0)

    @computed_field
    def price(self) -> int:
        return self.total - self.discount


class Review(BaseModel):
    model_config = ConfigDict(strict=True, extra="allow")

    outcome: Approved | Rejected = Field(alias="Outcome")
    at: datetime = Field(serialization_alias="time")
    kind: Literal["review"] = "review"


class Card(BaseModel):
    kind: Literal["card"] = "card"
    charged_at: datetime | None = None


class Invoice(BaseModel):
    kind: Literal["invoice"] = "invoice"
    charged_at: str = ""


class Times(RootModel[list[datetime]]): ...


def snapshot(value: Any) -> Any:
    """Return everything that a program can observe of `value`, in a form that ``==`` compares."""
    if isinstance(value, datetime | time):
        # pydantic has its own class for fixed offsets. The offset shows a fold that matters.
        state = value.isoformat(), getattr(value.tzinfo, "key", None)
    elif isinstance(value, BaseModel):
        state = {
            name: dict(sorted(part.items())) if isinstance(part, dict) else part
            for name, part in value.__getstate__().items()
        }
        state = snapshot(state)
    elif hasattr(value, "__dataclass_fields__"):
        state = [snapshot(getattr(value, name)) for name in value.__dataclass_fields__]
    elif isinstance(value, dict):
        state = [*map(snapshot, value.items())], getattr(value, "default_factory", None)
    elif isinstance(value, set | frozenset):
        state = sorted(map(repr, map(snapshot, value)))
    elif isinstance(value, list | tuple):
        state = [*map(snapshot, value)]
    else:
        state = repr(getattr(value, "get_secret_value", lambda: value)())
    return type(value).__name__, state
