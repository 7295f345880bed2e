"""Lists the interfaces that docs/reference/stability.md declares stable.

``make public-api`` writes the list to public_api.txt, and a test compares that file with the code. This is
separate from ``make reference``, so that a change of an interface is always a deliberate step.

Each line is one fact and names its subject, so that a diff is readable without context.
"""

import argparse
import ast
import inspect
import re
from annotationlib import Format, get_annotations
from collections.abc import Iterator
from dataclasses import fields, is_dataclass
from importlib import import_module
from pathlib import Path
from typing import Any
from unittest import mock

import yaml

from tests.documents.command_lines import build_parsers
from tests.documents.error_reasons import find_reasons
from tests.documents.pages import ROOT
from tests.documents.python_reference import render_python
from tests.documents.reference_pages import find_metrics
from z4sql import versions
from z4sql.access import access_log
from z4sql.app import encryption
from z4sql.archive.parquet import SCHEMA
from z4sql.cli.base.parser import create_common_flags
from z4sql.client.blocking import Blocking
from z4sql.client.runtime.command_line import Parser, format_value, get_commands
from z4sql.proto import z4_pb2
from z4sql.proto.rpcs import Rpc
from z4sql.server.backup.format import BackupInfo
from z4sql.server.config import PREFIX, Settings
from z4sql.server.rpc import audit_log, auth
from z4sql.server.rpc.audit_events import AuditEvent
from z4sql.sql.catalog.catalog import Z4Catalog
from z4sql.sql.catalog.views import SEARCH, build_views
from z4sql.sql.catalog.z4_tables import ARCHIVED_TASKS, TABLES
from z4sql.tasks.formats.record import RECORD_VERSION

# isort: split
from google.protobuf.descriptor_pb2 import DescriptorProto, FileDescriptorProto

LISTING = Path(__file__).with_suffix(".txt")
_HELM_VALUES = ROOT / "deploy/helm/z4/values.yaml"
_CONSOLE_ROUTES = ("/", "/console/{release}/{name}", "/v1/session")


def _list_python() -> Iterator[str]:
    """Yield the names that the Python reference documents, and the options that their signatures name."""
    lines = list(_list_documented_names())
    yield from lines
    # The reference documents these methods only in their asyncio versions.
    for owner in Blocking.__subclasses__():
        for name, member in vars(owner).items():
            if not name.startswith("_") and hasattr(member, "__wrapped__"):
                yield f"{owner.__name__}.{name} is the blocking version of {member.__qualname__}"
    mentioned = set(re.findall(r"\w+", " ".join(lines)))
    for package in ("app", "client", "testing"):
        for path in (ROOT / "z4sql" / package).rglob("*.py"):
            for node in ast.parse(path.read_text(encoding="utf-8")).body:
                match node:
                    case ast.ClassDef(name, [ast.Name("TypedDict")]) if name in mentioned:
                        keys = (key for key in node.body if isinstance(key, ast.AnnAssign))
                        yield from (f"{name}.{ast.unparse(key)}" for key in keys)
                    case ast.Assign([ast.Name(name)], ast.Subscript(ast.Name("Literal"))) | ast.AnnAssign(
                        ast.Name(name), value=ast.Subscript(ast.Name("Literal"))
                    ) if name in mentioned:
                        yield f"{name} = {ast.unparse(node.value)}"


def _list_documented_names() -> Iterator[str]:
    package = owner = subject = ""
    for paragraph in render_python():
        if heading := re.fullmatch(r"(#+) `(.*)`", paragraph):
            subject = heading[2]
            if heading[1] == "##":
                package = subject
            elif heading[1] == "###":
                owner = subject
                yield f"{owner} is in {package}"
                yield from _list_constructor(owner, getattr(import_module(package), owner, None))
        elif base := re.fullmatch(r"Base class: `(.*)`\.", paragraph):
            yield f"{owner} is a subclass of {base[1]}"
        elif paragraph.startswith("**Attributes:**"):
            yield from (f"{owner}.{one}" for one in re.findall(r"^- `(.*?)`", paragraph, re.MULTILINE))
        elif paragraph.startswith("```py\n"):
            yield from _list_signature(subject, paragraph.removeprefix("```py\n").removesuffix("\n```"))


def _list_constructor(name: str, value: object) -> Iterator[str]:
    """Yield the parameter order of a dataclass or an exception, whose constructor the reference may omit."""
    is_exception = isinstance(value, type) and issubclass(value, BaseException)
    if (is_exception or is_dataclass(value)) and inspect.isfunction(value.__init__):
        _, *parameters = inspect.signature(value.__init__).parameters.values()
        parameters = [one for one in parameters if not one.name.startswith("_")]
        positional = [one.name for one in parameters if one.kind is not one.KEYWORD_ONLY]
        yield f"{name} takes by position: {', '.join(positional) or 'nothing'}"
        yield from (f"{name} takes by name: {one.name}" for one in parameters if one.name not in positional)


def _list_signature(name: str, signature: str) -> Iterator[str]:
    """Yield a signature without its keyword-only parameters, and then each of those."""
    source = re.sub(r"^(async )?(?=\w+\()", r"\1def ", signature, count=1, flags=re.MULTILINE)
    (function,) = ast.parse(f"{source}: ...").body
    parameters = function.args
    for parameter, default in zip(parameters.kwonlyargs, parameters.kw_defaults, strict=True):
        yield f"{name}(*, {'='.join(ast.unparse(part) for part in (parameter, default) if part)})"
    parameters.kwonlyargs = parameters.kw_defaults = []
    kinds = [
        *map(ast.unparse, function.decorator_list),
        *["async"] * isinstance(function, ast.AsyncFunctionDef),
    ]
    result = f" -> {ast.unparse(function.returns)}" if function.returns else ""
    yield f"{name}({ast.unparse(parameters)}){result}" + "".join(f" [{kind}]" for kind in kinds)


def _list_commands() -> Iterator[str]:
    common = {_format_flag(action) for action in create_common_flags(suppress=False)._actions}
    yield from (f"[CONNECTION OPTIONS] include {flag}" for flag in common)

    def list_command(name: str, parser: Parser) -> Iterator[str]:
        flags = {_format_flag(action) for action in parser._get_optional_actions() if action.dest != "help"}
        if common <= flags:
            flags = flags - common | {"[CONNECTION OPTIONS]"}
        yield name + parser.synopsis.removeprefix(parser.prog)
        yield from (f"{name} {flag}" for flag in flags)
        for word, command in get_commands(parser).items():
            yield from list_command(f"{name} {word}", command)

    for name, parser in build_parsers().items():
        yield from list_command(name, parser)


def _format_flag(action: argparse.Action) -> str:
    return ", ".join(action.option_strings) + (f" {format_value(action)}" if action.nargs != 0 else "")


def _list_rpcs() -> Iterator[str]:
    file = FileDescriptorProto.FromString(z4_pb2.DESCRIPTOR.serialized_pb)
    for service in file.service:
        for method in service.method:
            rpc = Rpc(f"/{file.package}.{service.name}/{method.name}")
            request = "stream " * method.client_streaming + method.input_type.removeprefix(".")
            response = "stream " * method.server_streaming + method.output_type.removeprefix(".")
            yield f"{rpc}({request}) returns ({response}), role {rpc.declaration.role or 'none'}"
    yield from _list_types(file.package, file)


def _list_types(prefix: str, parent: FileDescriptorProto | DescriptorProto) -> Iterator[str]:
    for enum in parent.enum_type:
        yield from (f"{prefix}.{enum.name}.{value.name} = {value.number}" for value in enum.value)
    for message in parent.message_type if isinstance(parent, FileDescriptorProto) else parent.nested_type:
        for field in message.field:
            kind = (
                field.type_name.removeprefix(".") or field.Type.Name(field.type).removeprefix("TYPE_").lower()
            )
            if field.label == field.LABEL_REPEATED:
                kind = f"repeated {kind}"
            elif field.proto3_optional:
                kind = f"optional {kind}"
            elif field.HasField("oneof_index"):
                kind += f" in oneof {message.oneof_decl[field.oneof_index].name}"
            yield f"{prefix}.{message.name}.{field.name} = {field.number}: {kind}"
        yield from _list_types(f"{prefix}.{message.name}", message)


def _list_routes() -> Iterator[str]:
    """Yield the HTTP routes that are neither RPCs nor the console's. Building them would require a peer."""
    for path in (ROOT / "z4sql" / "server" / "web").glob("*.py"):
        for call in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            match call:
                case ast.Call(ast.Name("Route"), [ast.Constant(route) | ast.Name(route), *_], keywords):
                    route = getattr(auth, route, route)
                    methods = [ast.literal_eval(one.value) for one in keywords if one.arg == "methods"]
                    if route.startswith("/") and route not in _CONSOLE_ROUTES:
                        yield from (f"{method} {route}" for method in (methods[0] if methods else ["GET"]))


def _list_settings() -> Iterator[str]:
    types = get_annotations(Settings, format=Format.STRING)
    for setting in fields(Settings):
        # A default with spaces is a description, whose wording may change.
        default = setting.metadata["default"] or "not set"
        yield (
            f"{PREFIX}{setting.name.upper()}: {types[setting.name]}" + f" = {default}" * (" " not in default)
        )


def _list_helm_values(section: dict[str, Any], prefix: str = "") -> Iterator[str]:
    for name, default in section.items():
        if isinstance(default, dict) and default:
            yield from _list_helm_values(default, f"{prefix}{name}.")
        else:
            yield f"{prefix}{name}: {type(default).__name__}"


def _list_audit_fields() -> Iterator[str]:
    """Yield the fields of both kinds of audit event, without the details that depend on the action."""
    with mock.patch.object(audit_log, "_log") as change, mock.patch.object(access_log, "_log") as login:
        audit_log._write_event(audit_log._Caller("user", "address", "reason"), AuditEvent("set", None, 1))
        logins = access_log.AccessLog("sql")
        logins._counts[access_log._Event("login")] = 1
        logins.flush()
    yield from (f"change.{name}" for name in change.info.call_args.kwargs)
    yield from (f"login.{name}" for name in login.info.call_args.kwargs)


def _list_columns() -> Iterator[str]:
    for table in (*TABLES, ARCHIVED_TASKS, SEARCH):
        for column in table.columns:
            yield f"{table.name}.{column.name} {column.column_type}" + " not null" * (not column.nullable)
        yield from (f"{table.name}.{one.name} {one.column_type} computed" for one in table.computed)
    for view in build_views():
        assert len(view.columns) == len(view.base.columns) + len(view.base.computed)
        yield f"{view.name} is a view with all columns of {view.base.name}"
    if Z4Catalog().table("z4", "recent_tasks"):
        yield "recent_tasks is a view with all columns of tasks"


def _list_formats() -> Iterator[str]:
    yield f"cluster versions {versions.OLDEST} to {versions.NEWEST}"
    yield f"peer protocol {versions.RELEASES[-1].peer_protocol}"
    yield f"task record {RECORD_VERSION}"
    yield f"encrypted value {encryption._PREFIX.decode()}"
    for name, kind in get_annotations(BackupInfo, format=Format.STRING).items():
        yield f"backup manifest {name}: {kind}"
    yield from (f"archive column {field.name}: {field.type}" for field in SCHEMA)


def list_public_api() -> list[str]:
    """Return the sorted lines of the listing. Each starts with the kind of its interface."""
    sections = {
        "python": _list_python(),
        "command": _list_commands(),
        "grpc": _list_rpcs(),
        "http": _list_routes(),
        "setting": _list_settings(),
        "helm": _list_helm_values(yaml.safe_load(_HELM_VALUES.read_text(encoding="utf-8"))),
        "audit": _list_audit_fields(),
        "metric": (f"{one.name}{{{','.join(sorted(one.labels))}}} {one.kind}" for one in find_metrics()),
        "sql": _list_columns(),
        "reason": find_reasons(),
        "format": _list_formats(),
    }
    return sorted({f"{kind} {line}" for kind, lines in sections.items() for line in lines})


if __name__ == "__main__":
    LISTING.write_text("".join(f"{line}\n" for line in list_public_api()), encoding="utf-8")
