"""Tests that task IDs map one-to-one to task keys, sort in the same order and are parsed strictly."""

import re

import numpy as np
import pytest

from z4sql.tasks.errors import InvalidTask
from z4sql.tasks.formats.keys import encode_suffix, format_id, format_ids, parse_id
from z4sql.tasks.formats.model import MAX_DELIVER_AT_US

TIMESTAMPS = (-(1 << 63), -1, 0, 1, 1_650_000_000_123_456, MAX_DELIVER_AT_US, (1 << 63) - 1)
SEQUENCES = (0, 1, 31, 32, 1 << 20, (1 << 63) - 1, 1 << 63, (1 << 64) - 1)
ID_PARTS = [(instant, sequence) for instant in TIMESTAMPS for sequence in SEQUENCES]


@pytest.mark.parametrize("where", ID_PARTS)
def test_id_round_trips_delivery_time_and_sequence(where: tuple[int, int]) -> None:
    text = format_id(*where)
    assert len(text) == 26 and text[0] in "01234567"
    assert parse_id(text) == where
    assert parse_id(text.lower()) == where


def test_ids_and_keys_sort_in_delivery_order() -> None:
    assert sorted(ID_PARTS) == ID_PARTS
    assert [format_id(*where) for where in ID_PARTS] == sorted(format_id(*where) for where in ID_PARTS)
    assert [encode_suffix(*where) for where in ID_PARTS] == sorted(
        encode_suffix(*where) for where in ID_PARTS
    )


def test_vectorized_id_formatting_matches_scalar_formatting() -> None:
    matrix = format_ids(
        np.array([instant for instant, _ in ID_PARTS], np.int64),
        np.array([sequence for _, sequence in ID_PARTS], np.uint64),
    )
    assert [row.tobytes().decode() for row in matrix] == [format_id(*where) for where in ID_PARTS]
    assert format_ids(np.array([], np.int64), np.array([], np.uint64)).shape == (0, 26)


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("", "26 characters"),
        ("0" * 25, "26 characters"),
        ("0" * 27, "26 characters"),
        ("8" + "0" * 25, "digit from 0 to 7"),
        ("z" * 26, "digit from 0 to 7"),
        ("0" * 25 + "U", "invalid character 'U'"),
        ("0" * 25 + "l", "invalid character 'l'"),
        ("0" * 25 + "I", "invalid character 'I'"),
        ("0" * 25 + "o", "invalid character 'o'"),
        ("0" * 12 + "_" + "0" * 13, "invalid character '_'"),
        (" " + "0" * 25, "invalid character ' '"),
        ("0" * 25 + "\n", "invalid character"),
        ("-" + "0" * 25, "invalid character '-'"),
        ("+" + "0" * 25, "invalid character '+'"),
        ("0" * 25 + "é", "invalid character 'é'"),
        ("0" * 25 + "٣", "invalid character '٣'"),
        ("0" * 25 + "ſ", "invalid character 'ſ'"),
        ("0" * 25 + "\ud800", "invalid character"),
        ("0" * 25 + "\0", "invalid character"),
    ],
)
def test_malformed_id_is_rejected_with_reason(text: str, problem: str) -> None:
    with pytest.raises(InvalidTask, match=re.escape(problem)) as rejected:
        parse_id(text)
    assert rejected.value.field == "task_id"
