"""The values and tasks of the rows. Each function draws them from the trial's random numbers."""

import json
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from random import Random
from typing import Any
from uuid import UUID

from benchmarks.features.shop import Item, ItemRecord
from benchmarks.features.trial import Trial
from z4sql.client import NewTask

BuildValue = Callable[[Random, int], Any]
"""A function that returns an argument with the given length."""
DrawFields = Callable[[Random], dict[str, Any]]
"""A function that returns further members of a payload."""
BuildOptions = Callable[[int], dict[str, Any]]
"""A function that returns the options of a task from a number that no other task has."""

_START = datetime(2026, 1, 1, tzinfo=UTC)


def build_plain(random: Random, size: int) -> list[dict[str, Any]]:
    return [
        {
            "sku": f"SKU-{random.randrange(10**5):05}",
            "quantity": random.randrange(1, 9),
            "price": _price(random),
        }
        for _ in range(size)
    ]


def build_dated(random: Random, size: int) -> list[dict[str, Any]]:
    return [
        item | {"added_at": _START + timedelta(seconds=random.randrange(10**7))}
        for item in build_plain(random, size)
    ]


def build_models(random: Random, size: int) -> list[Item]:
    return [Item(**item) for item in build_dated(random, size)]


def build_records(random: Random, size: int) -> list[ItemRecord]:
    return [ItemRecord(**item) for item in build_dated(random, size)]


def build_uuids(random: Random, size: int) -> list[UUID]:
    return [UUID(int=random.getrandbits(128)) for _ in range(size)]


def build_ascii(random: Random, size: int) -> str:
    return _build_text(random, size, "abcdefghijklmnopqrstuvwxyz     ")


def build_non_ascii(random: Random, size: int) -> str:
    return _build_text(random, size, "abcdefghijklmnopqrstuäöüéжяλ語  ")


def _build_text(random: Random, size: int, alphabet: str) -> str:
    # Drawing each character of a long text would take longer than its row.
    paragraph = "".join(random.choices(alphabet, k=min(size, 1_000)))
    return (paragraph * (size // len(paragraph) + 1))[:size]


def _price(random: Random) -> float:
    return random.randrange(100, 100_000) / 100


def draw_strings(random: Random) -> dict[str, Any]:
    return {"coupon": f"C{random.randrange(10**5)}", "channel": random.choice(["web", "app"])}


def draw_floats(random: Random) -> dict[str, Any]:
    return {"amount": _price(random), "channel": random.choice(["web", "app"])}


def draw_booleans(random: Random) -> dict[str, Any]:
    return {"is_gift": random.random() < 0.5, "coupon": None}


def draw_nested(random: Random) -> dict[str, Any]:
    return {"customer": {"id": random.randrange(10**5), "tags": [random.choice(["web", "app"])]}}


def without_options(_number: int) -> dict[str, Any]:
    return {}


def with_unique_key(number: int) -> dict[str, Any]:
    return {"unique_key": f"order-{number}"}


def with_group(number: int) -> dict[str, Any]:
    return {"group": f"customer-{number // 5}"}


def with_batch(number: int) -> dict[str, Any]:
    return {"batch": f"import-{number // 100}"}


def with_outbox_keys(number: int) -> dict[str, Any]:
    """Return the options that the relay of ``examples/outbox`` adds."""
    return {"request_id": f"{number}", "unique_key": f"outbox {number}", "unique_for": timedelta(days=30)}


def build_tasks(
    trial: Trial,
    draw_fields: DrawFields = draw_strings,
    build_options: BuildOptions = without_options,
) -> list[NewTask]:
    """Return `trial.size` due tasks with small JSON payloads, in the trial's namespace."""
    tasks = []
    for number in draw_numbers(trial, trial.size):
        email = f"user{trial.random.randrange(10**5)}@example.com"
        document = {"order": number, "email": email, **draw_fields(trial.random)}
        payload = json.dumps(document, separators=(",", ":")).encode()
        tasks.append(NewTask(trial.namespace, payload=payload, **build_options(number)))
    return tasks


def draw_numbers(trial: Trial, count: int) -> range:
    """Return consecutive numbers, from a random start."""
    first = trial.random.randrange(10**12)
    return range(first, first + count)
