"""Converts the arguments and results of task functions, and the values of steps, to and from JSON."""

from __future__ import annotations

import inspect
import json
import logging
import math
import sys
from collections import Counter, OrderedDict
from collections.abc import Awaitable, Callable, Collection, Coroutine, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager, contextmanager, nullcontext
from functools import cached_property, lru_cache, partial
from types import GenericAlias, NoneType, SimpleNamespace, UnionType
from typing import Any, Final, Self, Union, get_args, get_origin, get_type_hints

from z4sql.client.round_trip import find_change, find_missing_type, resolve_hints

_PLAIN: Final[AbstractContextManager[None]] = nullcontext()
_SCALARS: Final = (str, int, float, bool, NoneType)
_encode_json: Final = json.JSONEncoder(separators=(",", ":"), ensure_ascii=False, allow_nan=False).encode
_log = logging.getLogger(__name__)


class _PlainConverter:
    """Passes JSON values through unchanged. It is used if pydantic is not installed."""

    remedy = "Pass plain JSON values, or install pydantic and annotate the parameter with its type."

    def __init__(self, annotation: Any) -> None:
        self._annotation = annotation
        members = get_args(annotation) if get_origin(annotation) in (Union, UnionType) else (annotation,)
        is_scalar = all(member in _SCALARS for member in members)
        self._scalars = _SCALARS if annotation is Any else members if is_scalar else ()

    def is_plain_scalar(self, value: Any) -> bool:
        """Return True if `value` is valid and survives JSON unchanged, so that it needs no further check."""
        kind = type(value)
        return kind in self._scalars and (
            value is None
            or (kind is str and value.isascii())
            or (kind in (int, bool) and value.bit_length() < 64)
            or (kind is float and math.isfinite(value))
        )

    def validate(self, value: Any) -> Any:
        return value

    def dump(self, value: Any) -> Any:
        return value

    def dump_secrets(self, value: Any) -> Any:
        return value

    def load(self, value: Any) -> Any:
        return value

    def load_completely(self, value: Any) -> Any:
        # A process with pydantic may have stored a `Decimal`, which must not arrive as a string.
        if missing := find_missing_type(value, [self._annotation]):
            raise ValueError(f"cannot convert JSON to {missing.__name__} without pydantic; install pydantic")
        return value


class _PydanticConverter(_PlainConverter):
    """Validates values against a type annotation, and converts them to and from JSON values."""

    remedy = "Annotate the parameter with the exact type of the argument, or pass plain JSON values."

    def __init__(self, annotation: Any) -> None:
        from pydantic import TypeAdapter

        super().__init__(annotation)
        self._adapter: TypeAdapter[Any] = TypeAdapter(annotation)

    def validate(self, value: Any) -> Any:
        return self._adapter.validate_python(value)

    def dump(self, value: Any) -> Any:
        dumped = self._adapter.dump_python(
            value, mode="json", by_alias=True, round_trip=True, warnings="error"
        )
        return _spell_nonfinite(dumped)

    def dump_secrets(self, value: Any) -> Any:
        """Return the same as `dump`, but with the content of each `SecretStr` instead of asterisks."""
        dumped = self.dump(value)
        return _reveal(dumped, self._adapter.dump_python(value, by_alias=True, round_trip=True))

    def load(self, value: Any) -> Any:
        # Strict models accept a timestamp or a UUID as a string only in JSON mode.
        return self._adapter.validate_json(json.dumps(value))

    def load_completely(self, value: Any) -> Any:
        """Return the object for a JSON value that another version of the code may have written.

        Raises:
            ValueError: The value is invalid, or loading it would drop a field or change a type.
        """
        if self.is_plain_scalar(value):
            return value
        from pydantic import ValidationError

        text = json.dumps(value)
        try:
            # Dumping consumes a lazy iterable, so the result is loaded separately.
            loaded = self._adapter.dump_python(
                self._adapter.validate_json(text), mode="json", by_alias=True, round_trip=True, warnings=False
            )
            loaded = _spell_nonfinite(loaded)
            if json.dumps(loaded) != text:
                self._check_differences(value, loaded)
            return self._adapter.validate_json(text)
        except ValidationError as error:
            raise ValueError(_describe_error(error.errors()[0])) from error

    def _check_differences(self, value: Any, loaded: Any) -> None:
        """Raise `ValueError` if pydantic has ignored or coerced a part of `value` to produce `loaded`.

        An alias or a validator can also rename or convert a member deliberately. Stricter validation
        distinguishes these cases, because it still accepts such a member.
        """
        sent, kept = Counter(_list_members(value)), Counter(_list_members(loaded))
        dropped = Counter(path for path, _ in sent.elements()) - Counter(path for path, _ in kept.elements())
        dropped_fields = [path for path in dropped if path[-1:] != (None,)]
        if dropped_fields and not self._can_forbid_extra:
            raise ValueError(f"unknown field {'.'.join(filter(None, dropped_fields[0]))!r}")
        for error in self._list_errors(value, extra="forbid") if dropped_fields else ():
            is_unknown = error["type"] in ("extra_forbidden", "unexpected_keyword_argument")
            if is_unknown and any(path[-1] == error["loc"][-1] for path in dropped_fields):
                raise ValueError(f"unknown field {'.'.join(map(str, error['loc']))!r}")
        coerced = [[key for key in path if key is not None] for path, _ in sent - kept if path not in dropped]
        for error in self._list_errors(value, strict=True) if coerced else ():
            if any(all(key in error["loc"] for key in keys) for keys in coerced):
                raise ValueError(_describe_error(error))

    @cached_property
    def _can_forbid_extra(self) -> bool:
        # The argument was added in pydantic 2.12, and reaches neither a model's __init__ nor a lazy iterable.
        has_argument = "extra" in inspect.signature(self._adapter.validate_json).parameters
        schema = repr(self._adapter.core_schema)
        return has_argument and "'custom_init': True" not in schema and "'type': 'generator'" not in schema

    def _list_errors(self, value: Any, **strictness: Any) -> list[Any]:
        from pydantic import ValidationError

        try:
            self._adapter.validate_json(json.dumps(value), **strictness)
        except ValidationError as error:
            return error.errors()
        return []


def _spell_nonfinite(value: Any) -> Any:
    """Replace NaN and infinity, which JSON lacks, with the strings that pydantic accepts for a float."""
    if isinstance(value, dict):
        return {key: _spell_nonfinite(member) for key, member in value.items()}
    if isinstance(value, list):
        return [_spell_nonfinite(member) for member in value]
    return json.dumps(value) if isinstance(value, float) and not math.isfinite(value) else value


def _reveal(dumped: Any, native: Any) -> Any:
    """Return the JSON value `dumped` with the secrets of `native`, which has the same structure."""
    if hasattr(native, "get_secret_value"):
        from pydantic_core import to_jsonable_python

        return to_jsonable_python(native.get_secret_value())
    if isinstance(dumped, dict) and isinstance(native, dict) and len(dumped) == len(native):
        return dict(zip(dumped, map(_reveal, dumped.values(), native.values()), strict=True))
    if isinstance(dumped, list) and isinstance(native, list | tuple) and len(dumped) == len(native):
        return list(map(_reveal, dumped, native))
    return dumped


@contextmanager
def _concealing(name: str, kind: type[Exception]) -> Iterator[None]:
    """Replace any error with one of type `kind` that cannot quote the value `name`, as a validator's may."""
    try:
        yield
    except Exception:
        raise kind(
            f"invalid {'result' if name == 'return' else f'argument {name!r}'}: it does not match its "
            "annotation or cannot be stored as JSON; the details are omitted because the value is encrypted"
        ) from None


def _list_members(value: Any, path: tuple[str | None, ...] = ()) -> Iterator[tuple[tuple[Any, ...], type]]:
    """Yield the path and type of a JSON value and of its members. None stands for any index of an array."""
    yield path, float if type(value) is int else type(value)
    if isinstance(value, dict):
        for key, member in value.items():
            yield from _list_members(member, (*path, key))
    elif isinstance(value, list):
        for member in value:
            yield from _list_members(member, (*path, None))


def _describe_error(error: Mapping[str, Any]) -> str:
    """Return a pydantic error as one line that omits the value, which may be confidential."""
    return ": ".join(filter(None, (".".join(map(str, error["loc"])), error["msg"])))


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
        self._signature = inspect.signature(function)
        self._fixed_names = {
            name
            for name, parameter in self._signature.parameters.items()
            if parameter.kind not in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD)
        }
        self._hints = resolve_hints(function)
        self._name = getattr(function, "__qualname__", repr(function))
        self._has_warned = False
        self._confidential = confidential
        try:
            self._converters = _build_pydantic_converters(function, self._signature)
        except ModuleNotFoundError as error:
            if error.name != "pydantic":
                raise
            annotations = _list_annotations(self._hints, self._signature)
            self._converters = {name: _PlainConverter(annotation) for name, annotation in annotations.items()}

    def encode_arguments(self, args: tuple[Any, ...], kwargs: Mapping[str, Any]) -> bytes:
        """Return the task payload for a function call. The worker fills in any omitted arguments.

        Raises:
            TypeError: The arguments do not match the signature, or an argument is invalid or cannot be
                serialized without changing its value.
        """
        encoded = {}
        for name, value in self._signature.bind(*args, **kwargs).arguments.items():
            with _concealing(name, TypeError) if name in self._confidential else _PLAIN:
                encoded[name] = self._encode_argument(name, value)
        return to_json(encoded)

    def _encode_argument(self, name: str, value: Any) -> Any:
        if (converter := self._converters[name]).is_plain_scalar(value):
            return value
        kind = self._signature.parameters[name].kind
        # An iterator can be read only once, but the check reads the argument again.
        is_listed = kind is inspect.Parameter.VAR_POSITIONAL or (
            isinstance(value, Iterator) and get_origin(self._hints.get(name)) is Iterable
        )
        argument = list(value) if is_listed else value
        try:
            valid = converter.validate(argument)
        except (TypeError, ValueError) as error:
            raise TypeError(f"invalid argument {name!r}: {error}") from error
        try:
            dumped = self._dump(name, valid)
            if change := self._find_change(name, argument, valid, dumped):
                raise ValueError(change)
        except (TypeError, ValueError) as error:
            raise TypeError(
                f"invalid argument {name!r}: it cannot be stored as JSON: {error}\n{converter.remedy}"
            ) from error
        return dumped

    def _dump(self, name: str, value: Any) -> Any:
        converter = self._converters[name]
        return converter.dump_secrets(value) if name in self._confidential else converter.dump(value)

    def _find_change(self, name: str, value: object, valid: object, dumped: object) -> str:
        """Return a description of what is lost if `value`, validated as `valid`, is stored as `dumped`.

        Serialization can silently lose data, such as a secret or the fields of a subclass.
        """
        converter, hint, stored = self._converters[name], self._hints.get(name), json.loads(to_json(dumped))
        parameter = self._signature.parameters.get(name)
        if parameter is not None and parameter.kind in (parameter.VAR_POSITIONAL, parameter.VAR_KEYWORD):
            hint = GenericAlias(list, hint)
        if not find_change(valid, converter.load(stored), [hint], name):
            return ""
        # Dumping has consumed the lazy iterables of `valid`.
        return find_change(converter.validate(value), converter.load(stored), [hint], name)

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
        if unknown := members.keys() - self._signature.parameters.keys():
            raise TypeError(f"unknown argument {min(unknown)!r}")
        bound = inspect.BoundArguments(self._signature, OrderedDict())
        for name, value in members.items():
            with _concealing(name, ValueError) if name in decrypted else _PLAIN:
                try:
                    bound.arguments[name] = self._converters[name].load_completely(value)
                except ValueError as error:
                    raise ValueError(f"invalid argument {name!r}: {error}") from error
        bound.apply_defaults()
        if bound.arguments.keys() == self._fixed_names:
            return bound
        # Binding reports an argument that is missing, or that a variadic argument repeats.
        return self._signature.bind(*bound.args, **bound.kwargs)

    def encode_result(self, result: object) -> bytes:
        """Return a result as JSON, or as empty bytes if it is None.

        Raises:
            TypeError: The result cannot be represented as JSON.
            ValueError: The result does not match the return annotation.
        """
        if self._converters["return"].is_plain_scalar(result):
            return b"" if result is None else to_json(result)
        is_confidential = "return" in self._confidential
        with _concealing("return", ValueError) if is_confidential else _PLAIN:
            valid = self._converters["return"].validate(result)
            value = self._dump("return", valid)
        # The function has already run, so a result that loses data is reported but does not fail the task.
        try:
            change = "" if self._has_warned else self._find_change("return", result, valid, value)
        except Exception as error:  # A validator may raise anything.
            change = f"it cannot be loaded again ({type(error).__name__})"
        if change:
            self._has_warned = True
            _log.warning(
                "result_changed function=%s: %s", self._name, "details omitted" if is_confidential else change
            )
        return b"" if value is None else to_json(value)

    def has_masked_secret(self, result: object, data: bytes) -> bool:
        """Return True if `data`, the encoded form of `result`, has asterisks in place of a secret."""
        if b'"**********"' not in data or "return" in self._confidential:
            return False
        converter = self._converters["return"]
        return bool(converter.dump_secrets(converter.validate(result)) != json.loads(data))

    def load_result(self, data: bytes) -> Any:
        """Return a result of `encode_result` as the function's return type, or raise `ValueError`."""
        with _concealing("return", ValueError) if "return" in self._confidential else _PLAIN:
            return self._converters["return"].load_completely(json.loads(data or b"null"))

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
    try:
        hash(hint)
    except TypeError:
        return _build_for_hint.__wrapped__(name, hint, is_confidential)
    return _build_for_hint(name, hint, is_confidential)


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
def _build_for_hint(name: str, hint: Any, is_confidential: bool) -> Serializer:
    def stand_in() -> None: ...

    stand_in.__qualname__, stand_in.__annotations__ = name, {"return": hint}
    try:
        return Serializer(stand_in, ("return",) if is_confidential else ())
    except Exception as error:  # The class of pydantic's errors depends on its version.
        raise TypeError(
            f"cannot store the value of {name} as JSON: it returns {inspect.formatannotation(hint)}. Use a "
            "function that returns an ID, such as lambda: send.enqueue(user).id"
        ) from error


def _explain_unresolved(name: str, error: NameError) -> NameError:
    return NameError(
        f"cannot resolve the annotations of {name}: {error}; define or import the type "
        "at the top level of the module, and not under TYPE_CHECKING"
    )


def _build_pydantic_converters(
    function: Callable[..., object], signature: inspect.Signature
) -> dict[str, _PlainConverter]:
    import pydantic  # noqa: F401 - Without pydantic, the annotations need not be resolvable.

    try:
        hints = get_type_hints(function, include_extras=True)
    except NameError as error:
        raise _explain_unresolved(function.__qualname__, error) from error
    return {name: _PydanticConverter(hint) for name, hint in _list_annotations(hints, signature).items()}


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


def to_json(value: object) -> bytes:
    """Return a JSON value as compact UTF-8 text."""
    return _encode_json(value).encode()
