"""Tests for JSON requests and responses: the protobuf mapping, and errors that name the field."""

import json
import random
import warnings
from base64 import b64encode
from itertools import product

import pytest
from google.protobuf import json_format
from google.protobuf.message import Message
from google.protobuf.timestamp_pb2 import Timestamp
from hypothesis import given
from hypothesis import strategies as st

from tests.api_errors import raises_api_error
from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.web.json_messages import read_message, write_message


def read(text: str | bytes, kind: type[Message] = pb.CreateTaskRequest) -> Message:
    message = kind()
    read_message(text if isinstance(text, bytes) else text.encode(), message)
    return message


_int64 = st.integers(-(1 << 63), (1 << 63) - 1)
_text = st.text(max_size=8)
_requests = st.builds(
    pb.CreateTaskRequest,
    namespace=_text,
    metadata=st.dictionaries(_text, _text, max_size=3),
    payload=st.binary(max_size=8),
    tts_seconds=_int64,
    tts_ms=st.integers(0, (1 << 64) - 1),
)


@pytest.mark.slow
@given(st.lists(_requests, max_size=3), st.booleans())
def test_json_written_by_protobuf_library_is_accepted(
    tasks: list[pb.CreateTaskRequest], own_names: bool
) -> None:
    batch = pb.CreateTasksRequest(tasks=tasks)
    for task in batch.tasks:
        task.deliver_at.FromMilliseconds(1_234_567_890_123)
    written = json_format.MessageToJson(batch, preserving_proto_field_name=own_names)
    assert read(written, pb.CreateTasksRequest) == batch


def test_list_accepts_64_bit_integers_as_strings() -> None:
    assert read('{"held": ["18446744073709551615", 7]}', pb.LeaseRequest) == pb.LeaseRequest(
        held=[(1 << 64) - 1, 7]
    )
    with raises_api_error(CallError, "INVALID_FIELD", "held", match="a list .* 64-bit integer"):
        read('{"held": ["1_0"]}', pb.LeaseRequest)


@given(st.binary(max_size=12))
def test_payload_is_returned_as_base64_and_as_text_when_valid_utf8(payload: bytes) -> None:
    response = json.loads(write_message(pb.CreateTaskResponse(task=pb.Task(id="x", payload=payload))))
    assert response["task"]["payload"] == b64encode(payload).decode()
    try:
        text: str | None = payload.decode()
    except UnicodeDecodeError:
        text = None
    assert response["task"].get("payloadText") == text


def test_a_payload_is_given_as_base64_of_either_alphabet_or_as_text() -> None:
    for written in ('"payload": "/+7/"', '"payload": "_-7_"', '"payload": "/-7_=="'):
        assert read(f"{{{written}}}").payload == b"\xff\xee\xff"  # type: ignore[attr-defined]
    for name in ("payload_text", "payloadText"):
        assert read(f'{{"{name}": "größer"}}').payload == "größer".encode()  # type: ignore[attr-defined]


def test_response_json_is_accepted_in_request() -> None:
    schedule = pb.Schedule(namespace="a", name="b", payload=b"hello", next_times=[Timestamp(seconds=7)])
    text = b'{"schedule": ' + write_message(schedule) + b"}"
    assert read(text, pb.SetScheduleRequest) == pb.SetScheduleRequest(schedule=schedule)
    with raises_api_error(CallError, "INVALID_FIELD", "schedule.payloadText"):
        read(text.replace(b"hello", b"changed"), pb.SetScheduleRequest)
    with raises_api_error(CallError, "INVALID_FIELD", "schedule.nextTimes", match="a list .* timestamp"):
        read('{"schedule": {"nextTimes": "2026-12-24T18:00:00Z"}}', pb.SetScheduleRequest)


def test_responses_include_fields_with_default_values() -> None:
    assert json.loads(write_message(pb.ChangeTasksResponse())) == {
        "changed": "0",
        "forwardedTo": "",
        "nextPageToken": "",
    }
    assert json.loads(write_message(pb.ListTasksResponse())) == {"tasks": [], "nextPageToken": ""}


@pytest.mark.parametrize(
    ("text", "field", "words"),
    [
        ('{"tts_second": 5}', "tts_second", "did you mean tts_seconds?"),
        ('{"colour": 5}', "colour", "valid fields: request_id, namespace"),
        ('{"namespace": 5}', "namespace", "must be a string, got 5"),
        ('{"tts_seconds": "soon"}', "tts_seconds", 'must be a 64-bit integer, got "soon"'),
        ('{"tts_seconds": 1.5}', "tts_seconds", "got 1.5"),
        ('{"tts_seconds": 99999999999999999999}', "tts_seconds", "64-bit"),
        ('{"tts_seconds": NaN}', "tts_seconds", "integer"),
        ('{"tts_ms": -1}', "tts_ms", "unsigned"),
        ('{"metadata": {"a": 5}}', "metadata", "an object with string values"),
        ('{"metadata": "a=b"}', "metadata", "an object with string values"),
        ('{"tts_seconds": "1_0"}', "tts_seconds", 'got "1_0"'),
        ('{"tts_seconds": "\u0665"}', "tts_seconds", "integer"),
        ('{"tts_seconds": "+5"}', "tts_seconds", "integer"),
        ('{"tts_seconds": "\\t5"}', "tts_seconds", "integer"),
        ('{"tts_seconds": ""}', "tts_seconds", "integer"),
        ('{"tts_seconds": "0x10"}', "tts_seconds", "integer"),
        ('{"tts_seconds": "1.5"}', "tts_seconds", "integer"),
        ('{"tts_seconds": "1e999999999"}', "tts_seconds", "integer"),
        ('{"tts_seconds": true}', "tts_seconds", "got true"),
        ('{"metadata": []}', "metadata", "an object with string values"),
        ('{"metadata": {"a": null}}', "metadata", "an object with string values"),
        ('{"deliver_at": "2040-01-01T00:00:00+99:99"}', "deliver_at", "timestamp such as"),
        ('{"deliver_at": "2040-01-01T00:00:00+24:00"}', "deliver_at", "timestamp such as"),
        ('{"deliver_at": "2040-1-1T0:0:0Z"}', "deliver_at", "timestamp such as"),
        ('{"deliver_at": "2040-02-30T00:00:00Z"}', "deliver_at", "timestamp such as"),
        ('{"deliver_at": "9999-12-31T23:59:59-10:00"}', "deliver_at", "timestamp such as"),
        ('{"deliver_at": "\u0662\u0660\u0664\u0660-01-01T00:00:00Z"}', "deliver_at", "timestamp such as"),
        ('{"payload": "AAAA!"}', "payload", "must be base64"),
        ('{"payload": "AA\\nAA"}', "payload", "must be base64"),
        ('{"payload": "=="}', "payload", "must be base64"),
        ('{"payload": "AA=A"}', "payload", "must be base64"),
        ('{"deliver_at": "2026-12-24"}', "deliver_at", "timestamp such as 2026-12-24T18:00:00Z"),
        ('{"deliver_at": 1798135200}', "deliver_at", "timestamp such as"),
        ('{"payload": "%%%"}', "payload", "must be base64 (use payload_text"),
        ('{"payload": "plain text"}', "payload", "must be base64"),
        ('{"payload": {"json": 1}}', "payload", "must be base64"),
        ('{"payload_text": 5}', "payload_text", "must be a string"),
        ('{"payload_text": "\\ud800"}', "payload_text", "surrogate"),
        ('{"payload": "aGk=", "payload_text": "ho"}', "payload_text", "cannot be combined with payload"),
        ('{"tts_ms": 5, "ttsMs": 6}', "ttsMs", "cannot be combined with tts_ms"),
    ],
)
def test_invalid_field_error_states_name_and_expected_type(text: str, field: str, words: str) -> None:
    with raises_api_error(CallError, "INVALID_FIELD", field) as rejected:
        read(text)
    assert words in rejected.value.message


@pytest.mark.parametrize(
    ("kind", "field", "value"),
    [
        (pb.UpdateNamespaceRequest, "backoff_multiplier", value)
        for value in ("true", '"1_0"', '" 5"', '"nan"', '"inf"', "Infinity", "1e400", "1" + "0" * 400, "[2]")
    ]
    + [(pb.UpdateNamespaceRequest, "paused", value) for value in ("1", '"true"', "0.0")]
    + [(pb.ChangeTaskRequest, "cancel", value) for value in ("true", "[]", '""')],
)
def test_value_of_wrong_type_is_not_coerced(kind: type[Message], field: str, value: str) -> None:
    with warnings.catch_warnings(), raises_api_error(CallError, "INVALID_FIELD", field):
        warnings.simplefilter("error")
        read(f'{{"{field}": {value}}}', kind)


def test_number_may_be_a_string_or_have_an_exponent() -> None:
    for written in ("1000", '"1000"', "1e3", '"1e3"', "1000.0", '"1000.0"'):
        assert read(f'{{"tts_seconds": {written}}}') == pb.CreateTaskRequest(tts_seconds=1000)
        assert (
            read(f'{{"backoff_multiplier": {written}}}', pb.UpdateNamespaceRequest).backoff_multiplier == 1e3
        )  # type: ignore[attr-defined]


@pytest.mark.parametrize(
    ("text", "field"),
    [
        ('{"tasks": [{"namespace": "a"}, {"namespace": 5}]}', "tasks[1].namespace"),
        ('{"tasks": {"namespace": "a"}}', "tasks"),
        ('{"tasks": ["a"]}', "tasks[0]"),
    ],
)
def test_invalid_field_in_batch_is_reported_with_its_index(text: str, field: str) -> None:
    with pytest.raises(CallError) as rejected:
        read(text, pb.CreateTasksRequest)
    assert rejected.value.field == field


@pytest.mark.parametrize(
    ("kind", "given"),
    [
        *product(
            [pb.ChangeTasksRequest, pb.ListTasksRequest],
            [
                '"states": []',
                '"states": null',
                '"from": null',
                '"to": null',
                '"metadata": {}',
                '"metadata": null',
            ],
        ),
        *product([pb.ChangeTasksRequest], ['"task_ids": []', '"taskIds": null, "allTasks": true']),
    ],
)
def test_empty_selection_is_rejected_instead_of_selecting_all(kind: type[Message], given: str) -> None:
    with raises_api_error(CallError, "INVALID_FIELD", given.split('"')[1]):
        read(f'{{"namespace": "a", {given}}}', kind)


def test_empty_list_that_is_not_a_filter_is_accepted() -> None:
    request = pb.LeaseRequest()
    read_message(b'{"namespaces": ["mail"], "held": []}', request)
    assert request == pb.LeaseRequest(namespaces=["mail"])


def test_change_request_accepts_only_one_kind_of_change() -> None:
    change = read(
        '{"update": {"metadata": {"pairs": {"a": "b"}}, "payload_text": "x"}}', pb.ChangeTaskRequest
    )
    assert change == pb.ChangeTaskRequest(
        update=pb.TaskUpdate(metadata=pb.TaskMetadata(pairs={"a": "b"}), payload=b"x")
    )
    assert read('{"cancel": {}}', pb.ChangeTaskRequest).WhichOneof("change") == "cancel"  # type: ignore[arg-type]
    assert read('{"update": {}}', pb.ChangeTaskRequest).WhichOneof("change") == "update"  # type: ignore[arg-type]
    with raises_api_error(CallError, "INVALID_FIELD", "remove"):
        read('{"cancel": {}, "remove": {}}', pb.ChangeTaskRequest)


def test_number_of_values_in_request_is_bounded() -> None:
    """A JSON request with too many values is rejected.

    A limit on the upload size is not enough, because a few kilobytes of gzip can expand to millions of
    values.
    """
    value_count = 0

    def count() -> None:
        nonlocal value_count
        value_count += 1

    numbers, tasks = b"1," * 50_000 + b"1", b"{}," * 50_000 + b"{}"
    lists = b"[%b]," % numbers[:16_001] * 50 + b"[]"
    names = b",".join(b'"%d":""' % n for n in range(50_000))
    for text, most in (
        (b'{"states":[%b]}' % numbers, 10_001),
        (b'{"tasks":[%b]}' % tasks, 10_001),
        (b'{"tasks":[{"metadata":{%b}}]}' % names, 10_003),
        (b'{"tasks":[%b]}' % lists, 100_000),
    ):
        value_count = 0
        with raises_api_error(CallError, "MALFORMED", match="smaller requests"):
            read_message(text, pb.CreateTasksRequest(), count)
        assert value_count == most


def test_parsing_can_be_aborted_before_any_value() -> None:
    """The JSON parser calls a callback before each value, and stops if the callback raises an exception.

    The server also uses this callback to let other threads run.
    """
    value_count = 0

    def leave() -> None:
        nonlocal value_count
        value_count += 1
        if value_count == 100:
            raise ConnectionError

    with pytest.raises(ConnectionError):
        read_message(b'{"states":[%b1]}' % (b"1," * 9_000), pb.ListTasksRequest(), leave)
    assert value_count == 100


def test_error_messages_stay_short_for_huge_input() -> None:
    for text in ('{"%s": 1}', '{"namespace": ["%s"]}', '{"tts_seconds": "%s"}', '{"%s": 1, "%s": 2}'):
        with pytest.raises(CallError) as rejected:
            read(text.replace("%s", "x" * 1_000_000))
        assert len(rejected.value.message) < 400


@pytest.mark.parametrize(
    "text",
    [
        b"{",
        b"[]",
        b"null",
        b"5",
        b'{"namespace": "a", "namespace": "b"}',
        b'{"namespace": "\xff"}',
        b'{"\\ud800": 1}',
        b'{"tts_seconds": ' + b"9" * 5000 + b"}",
        b"[" * 100_000,
        b'{"tasks":' * 100_000,
    ],
)
def test_malformed_json_request_is_rejected(text: bytes) -> None:
    with pytest.raises(CallError) as rejected:
        read(text)
    assert rejected.value.reason == "MALFORMED"


_names = st.sampled_from(
    ["namespace", "payload", "tasks", "deliver_at", "metadata", "tts_ms", "cancel", "from"]
)
_anything = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | _text,
    lambda inner: st.lists(inner) | st.dictionaries(_names | _text, inner),
)


@pytest.mark.slow
@given(_anything, st.sampled_from([pb.CreateTasksRequest, pb.ChangeTaskRequest, pb.ListTasksRequest]))
def test_arbitrary_json_never_causes_internal_error(value: object, kind: type[Message]) -> None:
    try:
        read(json.dumps(value), kind)
    except CallError as rejected:
        assert rejected.reason in ("INVALID_FIELD", "MALFORMED")


def fill_some_fields(message: Message, generator: random.Random, depth: int = 0) -> None:
    for field in message.DESCRIPTOR.fields:
        if generator.random() < 0.5 or depth == 3:
            continue

        part = getattr(message, field.name)
        if field.message_type is None:
            values = {field.TYPE_STRING: ["", "é"], field.TYPE_BYTES: [b"", b"text", b"\xff"]}
            value = generator.choice(values.get(field.type, [0, 1]))
            if field.is_repeated:
                part.append(value)
            else:
                setattr(message, field.name, value)
        elif field.message_type.GetOptions().map_entry:
            _ = part["key"]  # Reading a key inserts its default value.
        elif field.is_repeated:
            fill_some_fields(part.add(), generator, depth + 1)
        else:
            part.SetInParent()
            fill_some_fields(part, generator, depth + 1)


def add_text_forms(message: Message, encoded: dict) -> None:
    for field in message.DESCRIPTOR.fields:
        value = getattr(message, field.name)
        part = encoded.get(field.json_name)
        if part is not None and isinstance(value, bytes) and value.isascii():
            encoded[f"{field.json_name}Text"] = value.decode()
        elif isinstance(value, Message) and isinstance(part, dict):
            add_text_forms(value, part)
        elif field.message_type is not None and isinstance(part, list):
            for item, encoded_item in zip(value, part, strict=True):
                if isinstance(encoded_item, dict):
                    add_text_forms(item, encoded_item)


def test_every_message_is_written_as_by_the_library_with_its_defaults() -> None:
    generator = random.Random(1)
    for name in [*pb.DESCRIPTOR.message_types_by_name] * 5:
        message = getattr(pb, name)()
        fill_some_fields(message, generator)
        expected = json_format.MessageToDict(message, always_print_fields_with_no_presence=True)
        add_text_forms(message, expected)

        assert json.loads(write_message(message)) == expected, name
