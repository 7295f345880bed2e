"""Converts the arguments and results of task functions, and the values of steps, to and from JSON.

The receiver gets an equal value, as `equality` defines it, or the sender gets an error. A value that JSON
alone would change has a note about its types. Release 0.4.0 rejects every value with a note, as it must: the
note of an argument is the unknown member ``NAME:types``, and that of a result follows the JSON text.
"""

from __future__ import annotations

import inspect
import json
import sys
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from contextlib import suppress
from functools import lru_cache, partial
from types import GenericAlias, SimpleNamespace
from typing import Any, Final, Self, get_args, get_origin, get_type_hints

from z4sql.client.errors import PublicText
from z4sql.client.hook_checks import read_signature
from z4sql.client.serialization.annotations import walk
from z4sql.client.serialization.converters import Converter, describe_error, list_errors, select_converter
from z4sql.client.serialization.equality import ValueChanged, is_record, to_json
from z4sql.client.serialization.notes import AS_ANNOTATED, Codec

NOTE_SUFFIX: Final = ":types"
_NOTE_LINE: Final = b"\ntypes:"
_REMEDY: Final = "Annotate the exact type, or use plain JSON values such as an ID."


class Serializer:
    """Converts one task function's arguments and result to and from JSON.

    The arguments are encoded as a JSON object whose keys are the parameter names.
    """

    def __init__(
        self,
        function: Callable[..., object],
        confidential: Collection[str] = (),
        converter_class: type[Converter] | None = None,
    ) -> None:
        """Prepare the converters for the annotations of `function`.

        Args:
            function: The task function.
            confidential: The parameters, or ``return``, whose values the caller encrypts. They may contain
                pydantic's secret types, and errors never quote them.
            converter_class: The class of the converters (default: pydantic's, if it is installed).

        Raises:
            NameError: An annotation names a type that is not defined at run time.
            TypeError: pydantic cannot convert an annotated type.
        """
        self._signature = read_signature(function)
        self._confidential = confidential
        self._converter_class = converter_class or select_converter()
        try:
            hints = get_type_hints(function, include_extras=True)
        except (NameError, TypeError, AttributeError, SyntaxError) as error:
            hints = {}  # Without pydantic, the annotations need not be resolvable.
            if self._converter_class is not Converter:
                raise _explain_unresolved(function.__qualname__, error) from error
        self._annotations = _list_annotations(hints, self._signature)
        self._codecs: dict[str, Codec] = {}
        parameters = self._signature.parameters.values()
        self._optional = {
            parameter.name for parameter in parameters if parameter.default is not parameter.empty
        }
        self._is_simple = all(one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY) for one in parameters)
        self._required = self._signature.parameters.keys() - self._optional
        # An optional parameter may have any type, because a decorator may inject its argument.
        for name in self._annotations.keys() - self._optional:
            self._get_codec(name)

    def _get_codec(self, name: str) -> Codec:
        """Return the codec of a parameter, or of the result if `name` is ``return``."""
        if name not in self._codecs:
            self._codecs[name] = Codec(
                self._converter_class(self._annotations[name]), name in self._confidential
            )
        return self._codecs[name]

    def _is_plain_scalar(self, name: str, value: object) -> bool:
        return name in self._codecs and self._codecs[name].converter.is_plain_scalar(value)

    def encode_arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """Return the task payload for a function call. The worker fills in any omitted arguments.

        Raises:
            TypeError: The arguments do not match the signature, or an argument is invalid or cannot be
                serialized without changing its value.
        """
        members = {}
        for name, value in self._signature.bind(*args, **kwargs).arguments.items():
            if self._is_plain_scalar(name, value):
                members[name] = value
                continue
            is_confidential = name in self._confidential
            is_variadic = self._signature.parameters[name].kind is inspect.Parameter.VAR_POSITIONAL
            try:
                codec = self._get_codec(name)
                members[name], note = encode_value(codec, list(value) if is_variadic else value, name)
            except (TypeError, ValueError) as error:
                raise TypeError(f"invalid argument {name!r}: {error}") from error.__cause__
            if is_confidential and (note is not None or _has_inner_note(members[name])):
                # The note depends on the content, so it must be encrypted with it.
                members[name] = {NOTE_SUFFIX: note, "value": members[name]}
            elif note is not None:
                members[name + NOTE_SUFFIX] = note
        return to_json(members)

    def decode_arguments(self, payload: bytes, decrypted: Collection[str] = ()) -> inspect.BoundArguments:
        """Return the arguments in `payload`. An empty payload has no arguments.

        Errors do not quote the arguments that `decrypted` names.

        Raises:
            TypeError: The payload is not a JSON object, or its members do not match the signature.
            ValueError: The payload is not JSON, or an argument is invalid or has an unknown field.
        """
        members = json.loads(payload or b"{}")
        if not isinstance(members, dict):
            raise TypeError("the payload must be a JSON object of arguments by parameter name")
        bound = inspect.BoundArguments(self._signature, OrderedDict())
        for name, value in members.items():
            if name not in self._signature.parameters:
                if name.endswith(NOTE_SUFFIX) and name.removesuffix(NOTE_SUFFIX) in members:
                    continue
                raise TypeError(f"unknown argument {name!r}")
            if self._is_plain_scalar(name, value) and name + NOTE_SUFFIX not in members:
                bound.arguments[name] = value
                continue
            stored = value, members.get(name + NOTE_SUFFIX)
            if name in decrypted and _has_inner_note(value):
                stored = value["value"], value[NOTE_SUFFIX]
            try:
                bound.arguments[name] = decode_value(self._get_codec(name), *stored, name, name in decrypted)
            except ValueError as error:
                raise ValueError(f"invalid argument {name!r}: {error}") from error.__cause__
        if not self._is_simple:
            bound.apply_defaults()  # A later positional argument needs the earlier ones.
            # Binding reports an argument that is missing, or that a variadic argument repeats.
            bound = self._signature.bind(*bound.args, **bound.kwargs)
            for name in reversed(list(bound.arguments)):
                if name not in members:
                    del bound.arguments[name]
                elif (one := self._signature.parameters[name]).kind in (
                    one.POSITIONAL_ONLY,
                    one.VAR_POSITIONAL,
                ):
                    break
            return bound
        if missing := self._required - members.keys():
            raise TypeError(f"missing a required argument: {min(missing)!r}")
        return bound

    def check_annotations(self) -> None:
        """Raise an error if the annotations show that no call can be decoded, or no result can be stored."""
        for name in (*self._required, "return"):
            # pydantic defers a model with an undefined name, and raises when the schema is first used.
            if (adapter := self._codecs[name].converter.adapter) is not None:
                adapter.core_schema.get("type")
        # A result may lack the alternative of a union, or the field of a model, that cannot be stored.
        if not any(len(kinds) > 1 or is_record(kinds[0]) for kinds in walk(self._annotations["return"])):
            self.check_result_storable()

    def check_result_storable(self) -> None:
        """Raise `TypeError` if the return annotation shows that the result cannot be stored."""
        try:
            self._codecs["return"].check_storable()
        except TypeError as error:
            raise TypeError(PublicText(f"cannot store the value: {error}. {_REMEDY}")) from None

    def encode_result(self, result: object, *, is_step: bool = False) -> bytes:
        """Return a result as JSON, or as empty bytes if it is None.

        Only workers need the note `AS_ANNOTATED`, so a result that is not a step stays plain JSON.

        Raises:
            ValueError: The result does not match the return annotation, or cannot be stored unchanged.
        """
        if self._is_plain_scalar("return", result):
            return b"" if result is None else to_json(result)
        dumped, note = encode_value(self._codecs["return"], result, "value")
        note = None if note == AS_ANNOTATED and not is_step else note
        return join_result(b"" if dumped is None else to_json(dumped), note)

    def load_result(self, data: bytes) -> Any:
        """Return a result of `encode_result` as the function's return type, or raise `ValueError`."""
        return decode_value(self._codecs["return"], *split_result(data), "value")

    def decode_result(self, data: bytes) -> Any:
        """Return the JSON result of a task as the function's return type.

        Raises:
            ValueError: The result does not match the return annotation, or has an unknown field.
        """
        try:
            return self.load_result(data)
        except ValueError as error:
            raise ValueError(
                f"the task is done, but its result does not match the return annotation: {error}. Another "
                "version of the code may have run it. The stored JSON is in handle.get().result."
            ) from error


def join_result(text: bytes, note: list[Any] | None) -> bytes:
    """Return the stored form of a result, given its JSON text and its note."""
    return text if note is None else text + _NOTE_LINE + to_json(note)


def split_result(data: bytes) -> tuple[Any, list[Any] | None]:
    """Return the JSON value and the note of a stored result."""
    text, _, note = data.partition(_NOTE_LINE)
    return json.loads(text) if text else None, json.loads(note) if note else None


def encode_value(codec: Codec, value: Any, name: str) -> tuple[Any, list[Any] | None]:
    """Return the JSON and the note of the value `name`, or raise `ValueError`."""
    try:
        return codec.encode(value)
    except Exception as error:
        problem = _explain(error, name, codec.is_confidential)
        remedy = f". {_REMEDY}" if isinstance(error, ValueChanged) else ""
        raise ValueError(problem + remedy) from None if codec.is_confidential else error


def decode_value(codec: Codec, dumped: Any, note: Any, name: str, is_decrypted: bool = False) -> Any:
    """Return the value `name` for a result of `encode_value`, or raise `ValueError`."""
    try:
        return codec.decode(dumped, note)
    except Exception as error:
        is_confidential = is_decrypted or codec.is_confidential
        raise ValueError(_explain(error, name, is_confidential)) from None if is_confidential else error


def _explain(error: Exception, name: str, is_confidential: bool) -> str:
    """Return why a codec has rejected the value `name`, without any content of a confidential value."""
    if isinstance(error, ValueChanged):
        return error.describe(name, is_confidential)
    if is_confidential:
        return "it does not match its annotation; the details are omitted because the value is encrypted"
    if items := list_errors(error):
        return describe_error(items[0])
    return str(error) if isinstance(error, ValueError) else repr(error)


def _has_inner_note(value: Any) -> bool:
    return type(value) is dict and value.keys() == {NOTE_SUFFIX, "value"}


def build_result_serializer(function: Callable[..., object], *, is_confidential: bool) -> Serializer:
    """Return a serializer for only the result of any callable. Its parameters may have any annotations.

    Raises:
        NameError: The return annotation names a type that is not defined at run time.
        TypeError: pydantic cannot convert the return type.
    """
    while isinstance(function := inspect.unwrap(function), partial):
        function = function.func
    if not (inspect.isroutine(function) or inspect.isclass(function)):
        function = inspect.unwrap(type(function).__call__)
    name = getattr(function, "__qualname__", repr(function))
    hint: Any = function if inspect.isclass(function) else _resolve_return(function, name)
    if get_origin(hint) in (Awaitable, Coroutine):
        hint = (Any, *get_args(hint))[-1]
    converter_class: Any = select_converter()
    try:
        hash(hint)
    except TypeError:
        return _build_for_hint.__wrapped__(name, hint, is_confidential, converter_class)
    return _build_for_hint(name, hint, is_confidential, converter_class)


def _resolve_return(function: Callable[..., object], name: str) -> Any:
    if sys.version_info >= (3, 14):
        from annotationlib import Format, get_annotations

        annotations = get_annotations(function, format=Format.FORWARDREF)
    else:
        annotations = getattr(function, "__annotations__", {})
    holder = SimpleNamespace(__annotations__={"return": annotations.get("return", Any)})
    try:
        hint = get_type_hints(holder, getattr(function, "__globals__", {}), include_extras=True)["return"]
    except NameError as error:
        raise _explain_unresolved(name, error) from error
    owner = getattr(function, "__self__", None)
    return (owner if inspect.isclass(owner) else type(owner)) if hint is Self else hint


@lru_cache(1024)
def _build_for_hint(
    name: str, hint: Any, is_confidential: bool, converter_class: type[Converter]
) -> Serializer:
    def stand_in() -> None: ...

    stand_in.__qualname__, stand_in.__annotations__ = name, {"return": hint}
    confidential = ("return",) if is_confidential else ()
    try:
        return Serializer(stand_in, confidential, converter_class)
    except Exception as error:  # The class of pydantic's errors depends on its version.
        # pydantic rejects some types that need no help, such as `typing.TypedDict` before Python 3.12.
        with suppress(TypeError):
            (plain := Serializer(stand_in, confidential, Converter)).check_result_storable()
            return plain
        raise TypeError(
            f"cannot store the value of {name} as JSON: it returns {inspect.formatannotation(hint)}. Use a "
            "function that returns an ID, such as lambda: send.enqueue(user).id"
        ) from error


def _explain_unresolved(name: str, error: Exception) -> NameError:
    return NameError(
        f"cannot resolve the annotations of {name}: {error}; define or import the type "
        "at the top level of the module, and not under TYPE_CHECKING"
    )


def _list_annotations(hints: Mapping[str, Any], signature: inspect.Signature) -> dict[str, Any]:
    """Return the type of each member of the payload, and of the result."""
    annotations = {"return": hints.get("return", Any)}
    for name, parameter in signature.parameters.items():
        annotations[name] = hints.get(name, Any)
        if parameter.kind is parameter.VAR_POSITIONAL:
            annotations[name] = GenericAlias(list, annotations[name])
        elif parameter.kind is parameter.VAR_KEYWORD:
            annotations[name] = GenericAlias(dict, (str, annotations[name]))
    return annotations
