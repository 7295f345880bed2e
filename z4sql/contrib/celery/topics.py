"""Matches the bindings of topic exchanges as AMQP does. kombu's pattern needs a word for each ``#``."""

from collections.abc import Iterable
from typing import Any

from kombu.transport import virtual

from z4sql.contrib.celery.broadcasts import Binding


class TopicExchange(virtual.exchange.TopicExchange):
    def lookup(self, table: Iterable[Binding], exchange: str, routing_key: str, default: Any) -> set[str]:
        return {queue for binding_key, _, queue in table if matches_topic(binding_key, routing_key)}


def matches_topic(binding_key: str, routing_key: str) -> bool:
    """Return True if `routing_key` matches. ``*`` stands for one word, and ``#`` for any number of words."""
    words = _split(routing_key)

    # The numbers of leading words that the parts so far can match.
    counts = {0}
    for part in _split(binding_key):
        if not counts:
            break
        if part == "#":
            counts = set(range(min(counts), len(words) + 1))
        else:
            counts = {count + 1 for count in counts if count < len(words) and part in ("*", words[count])}
    return len(words) in counts


def _split(key: str) -> list[str]:
    return key.split(".") if key else []
