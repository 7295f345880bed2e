"""Generates reference pages from the code. Run it with ``make reference``.

Each page starts with a handwritten introduction. Everything after its `MARKER` is replaced.
"""

import argparse
import ast
import html
import re
import subprocess
import sys
import tempfile
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import MISSING, fields
from pathlib import Path
from typing import NamedTuple

from tests.documents.command_lines import build_parsers
from tests.documents.named_tests import VERIFICATION_PAGE, label_tests
from tests.documents.pages import DOCS, ROOT
from tests.documents.python_reference import render_python
from z4sql.cli.base.parser import create_common_flags
from z4sql.client.runtime.command_line import Parser, format_value
from z4sql.proto.rpcs import Idempotency, Rpc
from z4sql.server.config import PREFIX, Settings
from z4sql.sql.catalog.help_topics import BOUNDS, RECIPES
from z4sql.sql.catalog.views import SEARCH, build_views
from z4sql.sql.catalog.z4_tables import ARCHIVED_TASKS, TABLES

# isort: split
from google.protobuf.descriptor_pb2 import (
    DescriptorProto,
    FieldDescriptorProto,
    FileDescriptorProto,
    FileDescriptorSet,
    MethodDescriptorProto,
)

MARKER = "<!-- `make reference` generates the rest of this page from the code. Do not edit it. -->"
_COMPATIBILITY_MARK = "For compatibility. "
_RESENDING = {
    Idempotency.READ_ONLY: "yes (read-only)",
    Idempotency.IDEMPOTENT: "yes (idempotent)",
    Idempotency.WITH_REQUEST_ID: "only with a request ID or a session",
    Idempotency.UNSAFE: "no",
}


def render_page(uri: str) -> str:
    """Return the complete Markdown of a generated page, given its path below docs/."""
    introduction, _ = (DOCS / uri).read_text(encoding="utf-8").split(MARKER)
    return "\n\n".join([introduction + MARKER, *filter(None, GENERATED_PAGES[uri]())]) + "\n"


def _escape(text: str) -> str:
    """Return plain text as one line of Markdown. Spans in backticks remain code."""
    parts = re.split(r"(`[^`]*`)", " ".join(text.split()))
    parts[::2] = [re.sub(r"[|*\[\]]", r"\\\g<0>", html.escape(part, quote=False)) for part in parts[::2]]
    return "".join(parts)


def _capitalize(text: str) -> str:
    return text if re.match(r"z4|\w+_", text) else text[:1].upper() + text[1:]


def _render_table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a Markdown table. A column without any text is omitted."""
    rows = list(rows)
    used = [index for index in range(len(header)) if any(row[index] for row in rows)]
    lines = [header, ["---"] * len(header), *rows] if rows else []
    return "\n".join(f"| {' | '.join(line[index] for index in used)} |" for line in lines)


def _render_settings() -> Iterator[str]:
    for setting in fields(Settings):
        summary, details, default = (setting.metadata[key] for key in ("help", "details", "default"))
        # A default without spaces is a literal value, and any other default is a description.
        default = re.sub(r"^\S+$|Z4_\w+", r"`\g<0>`", default or "not set")
        description = f"{_capitalize(summary)}. {details}"
        yield f"## `{PREFIX}{setting.name.upper()}`"
        yield textwrap.fill(description, 120, break_long_words=False, break_on_hyphens=False)
        yield "Required." if setting.default is MISSING else f"Default: {default}."


def _render_cli() -> Iterator[str]:
    common = create_common_flags(suppress=False)._actions
    yield "## Connection and output options"
    yield "All `z4t` commands accept these options, and so do `z4 push` and `z4 archive`."
    yield _render_arguments(common)
    # Compare help texts, because a command can give the name of a common option another meaning.
    omitted = {(action.dest, action.help) for action in common}
    for name, parser in build_parsers().items():
        yield from _render_command(parser, name, "", omitted)


def _render_command(
    parser: Parser, name: str, summary: str, omitted: set[tuple[str, str | None]]
) -> Iterator[str]:
    """Yield the section of a command, followed by the sections of its subcommands."""
    groups = [action for action in parser._actions if isinstance(action, argparse._SubParsersAction)]
    actions = [
        action
        for action in parser._actions
        if action not in groups and action.dest != "help" and (action.dest, action.help) not in omitted
    ]
    yield f"{'#' * min(2 + name.count(' '), 4)} `{name}`"
    yield _escape(parser.description or f"{_capitalize(summary)}.")
    yield f"```\n{parser.synopsis}\n```"
    yield _render_arguments(actions)
    for section in filter(None, (parser.epilog or "").strip().split("\n\n")):
        title, _, body = section.partition(":\n")
        yield f"{_capitalize(title)}:\n\n```\n{textwrap.dedent(body)}\n```" if body else _escape(section)
    for group in groups:
        summaries = {action.dest: action.help or "" for action in group._choices_actions}
        # An alias maps to the same parser as its command, and comes after it.
        names = {child: word for word, child in reversed(group.choices.items())}
        for child, word in sorted(names.items(), key=lambda item: item[1]):
            if child.description or word in summaries:
                yield from _render_command(child, f"{name} {word}", summaries.get(word, ""), omitted)


def _render_arguments(actions: Iterable[argparse.Action]) -> str:
    # A table would not do: GitHub and MkDocs disagree on how to escape the bar in `DIR|URL`.
    items = []
    for action in actions:
        if action.help != argparse.SUPPRESS:
            value = format_value(action) if action.nargs != 0 else ""
            usage = f"{', '.join(action.option_strings)} {value}".strip()
            description = (action.help or "") % vars(action)
            items.append(f"- `{usage}`: {_escape(_capitalize(description))}")
    return "\n".join(items)


def _parse_proto() -> FileDescriptorProto:
    """Return the descriptor of proto/z4.proto with its comments, which the generated module lacks."""
    with tempfile.TemporaryDirectory() as directory:
        output = Path(directory) / "descriptors"
        options = ["-Iproto", "--include_source_info", f"--descriptor_set_out={output}"]
        subprocess.run(
            [sys.executable, "-m", "grpc_tools.protoc", *options, "proto/z4.proto"], cwd=ROOT, check=True
        )
        return FileDescriptorSet.FromString(output.read_bytes()).file[0]


def _render_rpcs() -> Iterator[str]:
    file = _parse_proto()
    # A path consists of field numbers of the descriptor messages and list indexes. See descriptor.proto.
    comments = {
        tuple(location.path): _escape(f"{location.leading_comments} {location.trailing_comments}")
        for location in file.source_code_info.location
    }
    for_compatibility: list[str] = []
    for number, service in enumerate(file.service):
        path = (file.SERVICE_FIELD_NUMBER, number)
        yield f"## {service.name} service"
        yield comments[path]
        for index, method in enumerate(service.method):
            name = f"{service.name}/{method.name}"
            comment = comments[(*path, service.METHOD_FIELD_NUMBER, index)]
            section = _render_method(name, method, comment.removeprefix(_COMPATIBILITY_MARK))
            if comment.startswith(_COMPATIBILITY_MARK):
                for_compatibility += section
            else:
                yield from section
    yield "## RPCs for compatibility"
    yield "These RPCs serve clients of the original Go API. A new client needs none of them."
    yield from for_compatibility
    yield "## Messages"
    yield from _render_types(file, "", (), comments)


def _render_method(name: str, method: MethodDescriptorProto, comment: str) -> Iterator[str]:
    declaration = Rpc(f"/z4.{name}").declaration
    yield f"### {name}"
    yield comment
    row = (
        "stream of " * method.client_streaming + _link_type(method.input_type),
        "stream of " * method.server_streaming + _link_type(method.output_type),
        f"`{declaration.role}`" if declaration.role else "none",
        _RESENDING[declaration.idempotency],
    )
    yield _render_table(("Request", "Response", "Required role", "Safe to resend"), [row])


def _render_types(
    parent: FileDescriptorProto | DescriptorProto,
    prefix: str,
    path: tuple[int, ...],
    comments: dict[tuple[int, ...], str],
) -> Iterator[str]:
    """Yield the sections of the messages and enums that `parent` contains, including nested ones."""
    if isinstance(parent, FileDescriptorProto):
        messages, field_number = parent.message_type, parent.MESSAGE_TYPE_FIELD_NUMBER
    else:
        messages, field_number = parent.nested_type, parent.NESTED_TYPE_FIELD_NUMBER
    for number, message in sorted(enumerate(messages), key=lambda item: item[1].name):
        if message.options.map_entry:
            continue
        own = (*path, field_number, number)
        yield f"### {prefix}{message.name}"
        yield comments[own]
        rows = [
            (
                f"`{field.name}`",
                _format_type(field, message),
                comments[(*own, message.FIELD_FIELD_NUMBER, index)],
            )
            for index, field in enumerate(message.field)
        ]
        yield _render_table(("Field", "Type", "Description"), rows) or "This message has no fields."
        yield from _render_types(message, f"{prefix}{message.name}.", own, comments)
    for number, enum in enumerate(parent.enum_type):
        own = (*path, parent.ENUM_TYPE_FIELD_NUMBER, number)
        yield f"### {prefix}{enum.name}"
        yield comments[own]
        rows = [
            (f"`{value.name}`", comments[(*own, enum.VALUE_FIELD_NUMBER, index)])
            for index, value in enumerate(enum.value)
        ]
        yield _render_table(("Value", "Description"), rows)


def _format_type(field: FieldDescriptorProto, message: DescriptorProto) -> str:
    for nested in message.nested_type:
        if nested.options.map_entry and field.type_name.endswith(f".{nested.name}"):
            return "map from " + " to ".join(_format_type(part, nested) for part in nested.field)
    scalar = field.Type.Name(field.type).removeprefix("TYPE_").lower()
    name = _link_type(field.type_name) if field.type_name else scalar
    if field.label == field.LABEL_REPEATED:
        return f"list of {name}"
    if field.proto3_optional:
        return f"optional {name}"
    if field.HasField("oneof_index"):
        return f"{name} (oneof {message.oneof_decl[field.oneof_index].name})"
    return name


def _link_type(full_name: str) -> str:
    if not full_name.startswith(".z4."):
        return full_name.rpartition(".")[2]
    name = full_name.removeprefix(".z4.")
    return f"[{name}](#{name.lower().replace('.', '')})"


def _render_sql_tables() -> Iterator[str]:
    for table in (SEARCH, *TABLES):
        yield f"## `{table.name}`"
        yield _escape(_capitalize(table.comment.removesuffix(" (read-only)"))) + "."
        rows = [
            (
                f"`{column.name}`",
                column.column_type,
                "yes" if column.nullable else "no",
                _escape(_capitalize(column.comment)),
            )
            for column in table.columns
        ]
        yield _render_table(("Column", "Type", "Nullable", "Description"), rows)
        if invisible := [f"`{one.name}`" for one in table.columns if one.name in table.invisible]:
            yield f"`SELECT *` omits these invisible columns, which a query can name: {', '.join(invisible)}."
        if table.computed:
            yield "A query can also name these computed columns, which `SELECT *` omits."
            computed = [(f"`{one.name}`", one.column_type, _escape(one.comment)) for one in table.computed]
            yield _render_table(("Column", "Type", "Description"), computed)
    yield f"## `{ARCHIVED_TASKS.name}`"
    yield (
        "Finished tasks in the archive. This table exists only if the peer has the setting "
        "`Z4_ARCHIVE_LOCATION`. It has the columns of `tasks`, all visible, and requires the same bounds. "
        "See [Search the archive](../how-to/archive-tasks.md#search-the-archive)."
    )
    yield "## Views"
    yield "A view has all columns of its table, covers all namespaces and needs no bounds."
    rows = [(f"`{view.name}`", f"`{view.base.name}`", view.comment) for view in build_views()]
    yield _render_table(("View", "Table", "Description"), rows)
    for topic in (BOUNDS, RECIPES):
        yield f"## `HELP '{topic.name}'`"
        yield f"{topic.description}\n```sql\n{topic.example}```"


class Metric(NamedTuple):
    """The declaration of a Prometheus metric."""

    name: str
    kind: str
    labels: list[str]
    description: str


def find_metrics() -> list[Metric]:
    """Return the metrics that the server declares, without the names inherited from the Go server.

    The declarations are read from the source, because a running peer reveals the labels of a metric only once
    it has a sample. A declaration is a call whose first two arguments are a metric name and a description.
    """
    metrics = []
    for path in (ROOT / "z4sql").rglob("*metrics.py"):
        for call in ast.walk(ast.parse(path.read_text())):
            match call:
                case ast.Call(
                    args=[
                        ast.Constant(str(name)) | ast.List([ast.Constant(str(name))]),
                        ast.Constant(str(description)),
                        *rest,
                    ]
                ) if name.startswith(("z4_", "grpc_")):
                    rest += [keyword.value for keyword in call.keywords]
                    labels = [
                        label
                        for node in rest
                        if isinstance(node, ast.List)
                        for label in ast.literal_eval(node)
                    ]
                    has_buckets = any(isinstance(node, ast.Name) for node in rest)
                    kind = "histogram" if has_buckets else "counter" if name.endswith("_total") else "gauge"
                    metrics.append(Metric(name, kind, labels, description))
    return sorted(metrics)


def _render_metrics() -> Iterator[str]:
    rows = [
        (f"`{name}`", kind, ", ".join(labels), _escape(_capitalize(description)))
        for name, kind, labels, description in find_metrics()
    ]
    yield _render_table(("Metric", "Type", "Labels", "Description"), rows)


GENERATED_PAGES = {
    "reference/python.md": render_python,
    "reference/settings.md": _render_settings,
    "reference/cli.md": _render_cli,
    "reference/rpcs.md": _render_rpcs,
    "reference/sql-tables.md": _render_sql_tables,
    "reference/metrics.md": _render_metrics,
}
"""The function that yields the paragraphs of each generated page."""

if __name__ == "__main__":
    for page in GENERATED_PAGES:
        (DOCS / page).write_text(render_page(page), encoding="utf-8")
    VERIFICATION_PAGE.write_text(label_tests(VERIFICATION_PAGE.read_text(encoding="utf-8")), encoding="utf-8")
