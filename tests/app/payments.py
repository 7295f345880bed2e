"""Tasks that quote their encrypted values in every kind of failure."""

import json
import logging
from pathlib import Path
from typing import Any

from pydantic import BaseModel, SecretStr

from z4sql.app import App
from z4sql.client import Dead, Retry, Snooze, current_attempt

KEYS = {"old": b"o" * 32, "new": b"n" * 32}
_log = logging.getLogger("shop")


class Card(BaseModel):
    number: SecretStr
    holder: str


def charge(order: str, card: Card) -> str:
    attempt, quoted = current_attempt(), f"{order} {card.holder} {card.number.get_secret_value()!r}"
    token = attempt.step(f"authorize {order}", lambda: card.holder[::-1])
    quoted += f" {json.dumps(token)}"
    _log.warning("charging %s", order)
    attempt.report_progress({"charging": order})
    if not attempt.task.progress:
        raise Snooze(delay=0, reason=f"busy {quoted}")
    try:
        attempt.step(f"charge {order}", decline, quoted, attempt.task.attempts)
    except KeyError as error:
        _log.warning("retrying")
        raise Retry(f"later {quoted}") from error
    return token


def decline(quoted: str, attempt: int) -> None:
    errors = ValueError(f"declined {quoted}"), KeyError(quoted), ExceptionGroup(quoted, [Dead(quoted)])
    if attempt <= len(errors) and not Path("accept").exists():
        raise errors[attempt - 1]


async def charge_async(order: str, card: Card) -> str:
    return charge(order, card)


def build_app(keys: dict[str, bytes], address: str | None = None) -> App:
    built = App("shop", address, encryption_keys=keys)
    options: dict[str, Any] = {"encrypt": ["card", "return"], "min_backoff": 0, "max_backoff": 0}
    built.task(name="thread", **options)(charge)
    built.task(name="process", process=True, **options)(charge)
    built.task(name="coroutine", **options)(charge_async)
    return built


app = build_app(KEYS)
