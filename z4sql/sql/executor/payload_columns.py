"""Computes the columns that are derived from a task's payload, and parses it once for all of them."""

import json
from typing import Final

from z4sql.arguments import (
    JSON_START,
    TaskArguments,
    encode_values,
    parse_arguments,
    read_arguments,
    summarize_arguments,
)
from z4sql.mysql.errors import UdfError
from z4sql.mysql.lowering.functions.json_documents import canonical, read_json

PAYLOAD_COLUMNS: Final = ("arguments", "argument_values", "keywords", "payload_json")


def payload_json(payload: bytes) -> str | None:
    """Return stored bytes as a canonical document, or None if MySQL would not accept it as JSON."""
    if not JSON_START.match(payload):
        return None
    try:
        return canonical(read_json(payload.decode()))
    except ValueError, UdfError:
        return None


def compute_payload_columns(names: str, payload: bytes | None, metadata: str | None) -> list[str | None]:
    """Return the values of several of the `PAYLOAD_COLUMNS` for one task.

    Args:
        names: The names of the columns, in the order of the result and separated by spaces.
        payload: The payload, or None for the missing task of an outer join.
        metadata: The metadata as a JSON object. Only ``keywords`` needs it, which retains its case here.
    """
    columns: dict[str, str | None] = dict.fromkeys(names.split())
    if payload is None:
        return list(columns.values())

    if "payload_json" in columns:
        columns["payload_json"], arguments = _read_document_and_arguments(payload)
    else:
        arguments = read_arguments(payload)

    if "arguments" in columns and arguments is not None:
        columns["arguments"] = summarize_arguments(arguments)
    if "argument_values" in columns:
        columns["argument_values"] = encode_values(arguments)
    if "keywords" in columns and metadata is not None:
        columns["keywords"] = encode_values(arguments, json.loads(metadata).values())
    return list(columns.values())


def _read_document_and_arguments(payload: bytes) -> tuple[str | None, TaskArguments | None]:
    """Return the results of `payload_json` and `read_arguments`."""
    if not JSON_START.match(payload):
        return None, None

    try:
        document = read_json(payload.decode(), may_round=False)
        return canonical(document), parse_arguments(payload, document, json.loads)
    except ValueError, UdfError, RecursionError:
        # The two parsers may disagree about this payload. For example, the arguments can contain NaN, and
        # retain all digits of an integer that MySQL rounds.
        return payload_json(payload), read_arguments(payload)
