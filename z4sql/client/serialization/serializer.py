"""Converts the arguments and results of task functions, and the values of steps, to and from JSON.

The receiver gets an equal value, as `equality` defines it, or the sender gets an error.
"""

from __future__ import annotations

import inspect
import json
from annotationlib import Format, get_annotations
from collections import OrderedDict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Mapping
from functools import lru_cache
from types import GenericAlias, SimpleNamespace
from typing import TYPE_CHECKING, Any, Self, get_args, get_origin, get_type_hints

from z4sql.client.errors import PublicText
from z4sql.client.runtime.hook_checks import find_original, read_signature
from z4sql.client.serialization.annotations import explain_unresolved, is_record, walk
from z4sql.client.serialization.equality import to_json
from z4sql.client.serialization.results import check_stored, dump_value, parse_value
from z4sql.proto.fields import NOTE_SUFFIX

if TYPE_CHECKING:
    from z4sql.client.serialization.codec import Codec


class Serializer:
    """Converts one task function's arguments and result to and from JSON.

    The arguments are encoded as a JSON object whose keys are the parameter names.
    """

    def __init__(self, function: Callable[..., object], confidential: Collection[str] = ()) -> None:
        """Prepare the converters for the annotations of `function`.

        Args:
            function: The task function.
            confidential: The parameters, or ``return``, whose values the caller encrypts. They may contain
                pydantic's secret types, and errors never quote them.

        Raises:
            NameError: An annotation names a type that is not defined at run time.
            TypeError: pydantic cannot convert an annotated type.
        """
        self._name = getattr(function, "__qualname__", "function")
        self._signature = read_signature(function)
        self._confidential = confidential

        hints = _resolve_hints(function, self._name, (*self._signature.parameters, "return"))
        self._annotations = _list_annotations(hints, self._signature)

        parameters = self._signature.parameters.values()
        self._optional = {
            parameter.name for parameter in parameters if parameter.default is not parameter.empty
        }
        self._required = self._signature.parameters.keys() - self._optional
        self._is_simple = all(one.kind in (one.POSITIONAL_OR_KEYWORD, one.KEYWORD_ONLY) for one in parameters)
        """True if every argument can be passed by name, and no parameter is variadic."""

        # An optional parameter may have any type, because a decorator may inject its argument.
        self._codecs: dict[str, Codec] = {}
        for name in self._annotations.keys() - self._optional:
            self._get_codec(name)

    def _get_codec(self, name: str) -> Codec:
        """Return the codec of a parameter, or of the result if `name` is ``return``."""
        if name not in self._codecs:
            from z4sql.client.serialization.codec import Codec  # This imports pydantic.

            label = "value" if name == "return" else name
            self._codecs[name] = Codec(self._annotations[name], label, name in self._confidential)
        return self._codecs[name]

    def _is_plain_scalar(self, name: str, value: object) -> bool:
        return name in self._codecs and self._codecs[name].is_plain_scalar(value)

    def encode_arguments(
        self, args: tuple[Any, ...], kwargs: Mapping[str, Any], options: Collection[str] = ()
    ) -> bytes:
        """Return the task payload for a function call. The worker fills in any omitted arguments.

        `options` has the names of the task options, which a caller may mistake for parameters.

        Raises:
            TypeError: The arguments do not match the signature, or an argument is invalid or cannot be
                serialized without changing its value.
        """
        try:
            bound = self._signature.bind(*args, **kwargs)
        except TypeError as error:
            call = f"{self._name}({', '.join(self._signature.parameters)})"
            misplaced = [
                name for name in kwargs if name in options and name not in self._signature.parameters
            ]
            remedy = f". Pass the option as in using({misplaced[0]}=...).enqueue(...)" if misplaced else ""
            raise TypeError(f"cannot call {call}: {error}{remedy}") from None

        members = {}
        for name, value in bound.arguments.items():
            if self._is_plain_scalar(name, value):
                members[name] = value
                continue

            # `*args` is bound as a tuple, but its codec expects a list.
            if self._signature.parameters[name].kind is inspect.Parameter.VAR_POSITIONAL:
                argument = list(value)
            else:
                argument = value
            try:
                encoded = self._get_codec(name).encode(argument)
            except (TypeError, ValueError) as error:
                raise TypeError(f"invalid argument {name!r}: {error}") from None

            # A value that resembles an escape is itself escaped. `decode_arguments` removes one layer.
            if name in self._confidential and _is_escape(encoded):
                encoded = {NOTE_SUFFIX: None, "value": encoded}
            members[name] = encoded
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
                raise TypeError(f"unknown argument {name!r}")
            if self._is_plain_scalar(name, value):
                bound.arguments[name] = value
                continue

            is_decrypted = name in decrypted
            content = value["value"] if is_decrypted and _is_escape(value) else value
            try:
                bound.arguments[name] = self._get_codec(name).decode(content, payload, is_decrypted)
            except ValueError as error:
                raise ValueError(f"invalid argument {name!r}: {error}") from None

        if not self._is_simple:
            return self._rebind(bound, members)
        if missing := self._required - members.keys():
            raise TypeError(f"missing a required argument: {min(missing)!r}")
        return bound

    def _rebind(self, bound: inspect.BoundArguments, given_names: Collection[str]) -> inspect.BoundArguments:
        """Check the arguments of a function with positional-only or variadic parameters.

        Returns:
            The arguments, with only the defaults that precede a positional argument. If
            ``f(a=1, b=2, /, c=3)`` is given only `b`, the result has `a` and `b`.
        """
        bound.apply_defaults()  # A later positional argument needs the earlier ones.
        # Binding reports an argument that is missing, or that a variadic argument repeats.
        bound = self._signature.bind(*bound.args, **bound.kwargs)

        # Remove the defaults again, back to the last given argument that cannot be passed by name.
        for name in reversed(list(bound.arguments)):
            parameter = self._signature.parameters[name]
            if name not in given_names:
                del bound.arguments[name]
            elif parameter.kind in (parameter.POSITIONAL_ONLY, parameter.VAR_POSITIONAL):
                break
        return bound

    def check_annotations(self) -> None:
        """Raise an error if the annotations show that no call can be decoded, or no result can be stored."""
        for name in (*self._required, "return"):
            self._codecs[name].check_defined()

        # A result may lack the alternative of a union, or the field of a model, that cannot be stored.
        for kinds in walk(self._annotations["return"]):
            if len(kinds) > 1 or is_record(kinds[0]):
                return
        self.check_result_storable()

    def check_result_storable(self) -> None:
        """Raise `TypeError` if the return annotation shows that the result cannot be stored."""
        try:
            self._codecs["return"].check_storable()
        except TypeError as error:
            raise TypeError(
                PublicText(f"cannot store the value: {error}. Return plain JSON, such as an ID")
            ) from None

    def encode_result(self, result: object) -> bytes:
        """Return a result as JSON, or as empty bytes if it is None.

        Raises:
            ValueError: The value does not match the return annotation, or cannot be stored unchanged.
        """
        return dump_value(self._codecs["return"].encode(result))

    def encode_step(self, value: object) -> bytes:
        """Return the value of a step like `encode_result`, whose error may then need further advice."""
        try:
            return self.encode_result(value)
        except ValueError as error:
            message = str(error)
            if self._annotations["return"] is Any:
                message += ". To annotate a lambda or a library's function, call it from your own function"
            raise ValueError(message) from None

    def load_result(self, data: bytes) -> Any:
        """Return a result of `encode_result` as the function's return type, or raise `ValueError`."""
        return self._codecs["return"].decode(parse_value(data), data)

    def decode_result(self, data: bytes) -> Any:
        """Return the JSON result of a task as the function's return type.

        Raises:
            ValueError: The result could not be stored, does not match the return annotation, or has an
                unknown field.
        """
        check_stored(data)
        try:
            return self.load_result(data)
        except ValueError as error:
            raise ValueError(
                f"the task is done, but its result cannot be read: {error}. Another version of the code may "
                "have run it. The stored data is in handle.get().result."
            ) from error


def _is_escape(value: Any) -> bool:
    """Return True if `value` has the keys that the format of encrypted arguments reserves for an escape."""
    return type(value) is dict and value.keys() == {NOTE_SUFFIX, "value"}


def build_result_serializer(function: Callable[..., object], *, is_confidential: bool) -> Serializer:
    """Return a serializer for only the result of any callable. Its parameters may have any annotations.

    Raises:
        NameError: The return annotation names a type that is not defined at run time.
        TypeError: pydantic cannot convert the return type.
    """
    function = find_original(function)
    name = getattr(function, "__qualname__", repr(function))
    hint: Any = function if inspect.isclass(function) else _resolve_return(function, name)
    if get_origin(hint) in (Awaitable, Coroutine):
        # The last argument is the type of the awaited value, as in `Coroutine[Any, Any, int]`.
        arguments = get_args(hint)
        hint = arguments[-1] if arguments else Any

    try:
        hash(hint)
    except TypeError:
        # An unhashable annotation cannot be a key of the cache.
        return _build_for_hint.__wrapped__(name, hint, is_confidential)
    return _build_for_hint(name, hint, is_confidential)


def _resolve_hints(function: Callable[..., object], name: str, keys: Collection[str]) -> dict[str, Any]:
    """Return the annotations of `function` that `keys` names, even if its others cannot be resolved."""
    try:
        if inspect.isclass(function):
            return get_type_hints(function, include_extras=True)

        annotations = get_annotations(function, format=Format.FORWARDREF)
        # `get_type_hints` finds the function's global names through `__wrapped__`.
        holder = SimpleNamespace(
            __annotations__={key: annotations[key] for key in keys if key in annotations},
            __type_params__=getattr(function, "__type_params__", ()),
            __wrapped__=function,
        )
        return get_type_hints(holder, include_extras=True)
    except (NameError, TypeError, AttributeError, SyntaxError) as error:
        raise explain_unresolved(name, error) from error


def _resolve_return(function: Callable[..., object], name: str) -> Any:
    """Return the return annotation of `function`."""
    hint = _resolve_hints(function, name, ("return",)).get("return", Any)
    if hint is not Self:
        return hint
    # A class method is bound to its class, and any other method to an instance.
    owner = getattr(function, "__self__", None)
    return owner if inspect.isclass(owner) else type(owner)


@lru_cache(1024)
def _build_for_hint(name: str, hint: Any, is_confidential: bool) -> Serializer:
    """Return the serializer of a function `name` that has no parameters and returns `hint`."""

    def stand_in() -> None: ...

    stand_in.__qualname__ = name
    stand_in.__annotations__ = {"return": hint}
    try:
        return Serializer(stand_in, ("return",) if is_confidential else ())
    except TypeError as error:
        raise TypeError(
            f"cannot store the value of {name}: {error}. For example, use lambda: send.enqueue(user).id"
        ) from error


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
