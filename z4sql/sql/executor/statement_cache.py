"""Statement cache: a SELECT is parsed, planned and lowered once for all texts that differ in values only.

The *shape* of a text is what is left of it without its plain literals. Of these, the ones that do nothing but
say which rows are read are *parameters*: where these rows lie is worked out anew for each run. The values of
all other literals belong to the key, as does what the compilers read of the session. That is found out, not
guessed: they read it through `TrackedContext`. Nothing of the data or of anybody's rights is kept.
"""

from __future__ import annotations

import re
from collections import OrderedDict
from collections.abc import Set
from dataclasses import dataclass
from typing import Final

from z4sql.sql.context import StatementContext
from z4sql.sql.executor.compiled_query import CompiledQuery
from z4sql.sql.parser.tokens import MODES

_COMPILED_MAX: Final = 512
_TEXT_MAX: Final = 8 << 10
"""Characters of a text that is kept: one that is longer hardly comes again."""
_LITERAL: Final = re.compile(r"""('[^'\\\x00-\x1f]*'|(?<![\w.@$`'"\\-])[0-9]{1,18}(?![\w.'"`]))""")
"""What can change without a change of the words around it: no quote ends it, no escape stands in it."""

_Key = tuple[object, ...]
_Shape = tuple[str, Set[str]]
"""Words, and the modes by which they were read."""


@dataclass(slots=True, frozen=True)
class KnownText:
    """A text whose shape is known: ``fixed`` literals belong to the key, ``values`` are its parameters'."""

    shape: _Shape
    fixed: tuple[str, ...]
    values: tuple[str, ...]


class StatementCache:
    """The queries that were compiled last. Lives on one event loop."""

    def __init__(self) -> None:
        self._parameters: OrderedDict[_Shape, tuple[int, ...]] = OrderedDict()
        """Which literals are parameters, by shape."""
        self._compiled: OrderedDict[_Key, CompiledQuery] = OrderedDict()

    def __len__(self) -> int:
        return len(self._compiled)

    def find(self, text: str, modes: Set[str]) -> KnownText | None:
        """What ``text`` is, if there was one of its shape, read by the same ``modes`` of `sql_mode`."""
        if len(text) > _TEXT_MAX:
            return None
        words, literals = _cut(text)
        shape = words, modes
        parameters = self._parameters.get(shape)
        if parameters is None:
            return None
        fixed = tuple([one for at, one in enumerate(literals) if at not in parameters])
        return KnownText(shape, fixed, tuple([literals[at] for at in parameters]))

    def compiled(self, known: KnownText, context: StatementContext) -> CompiledQuery | None:
        """The query of that text, as a session reads it."""
        key = _key(known, context)
        found = self._compiled.get(key)
        if found is not None:
            self._compiled.move_to_end(key)
        return found

    def keep(self, text: str, compiled: CompiledQuery, context: StatementContext) -> None:
        """Keep what was compiled from ``text``, if it can be run again."""
        if (
            len(text) > _TEXT_MAX
            or "\0" in text
            or not compiled.keeps
            or context.limits.select_limit is not None
        ):
            return
        words, literals = _cut(text)
        shape = words, MODES & context.sql_mode
        self._parameters[shape] = compiled.parameters(literals)
        self._parameters.move_to_end(shape)
        known = self.find(text, shape[1])
        assert known is not None
        self._compiled[_key(known, context)] = compiled
        if len(self._compiled) > _COMPILED_MAX:
            self._compiled.popitem(last=False)
        if len(self._parameters) > _COMPILED_MAX:
            self._parameters.popitem(last=False)


def _cut(text: str) -> tuple[str, list[str]]:
    """``text`` without its plain literals, and these as they are written."""
    parts = _LITERAL.split(text)
    return "\0".join(parts[::2]), parts[1::2]


def _key(known: KnownText, context: StatementContext) -> _Key:
    session = context.database, str(context.time_zone), context.sql_mode, context.collation
    return known.shape, known.fixed, *session
