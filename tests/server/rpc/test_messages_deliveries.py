"""Tests that deliveries, which are read from records, are the same protobuf messages as their tasks."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tasks.records import TIMESTAMPS, TOKENS, records
from z4sql.proto import z4_pb2 as pb
from z4sql.server.delivery.consumers.consumer import Delivery
from z4sql.server.rpc.messages import (
    encode_deliveries,
    encode_task,
    task_message,
)
from z4sql.tasks.formats.keys import encode_suffix, namespace_prefix
from z4sql.tasks.formats.model import Task
from z4sql.tasks.transitions.table import decode_task_id

pytestmark = pytest.mark.slow

NAMESPACES = st.text(st.characters(exclude_categories=["Cs"]), min_size=1, max_size=60)
SEQUENCES = st.integers(0, (1 << 64) - 1)


@st.composite
def deliveries(draw: st.DrawFn) -> Delivery:
    data, payload = draw(records())
    where = namespace_prefix(draw(NAMESPACES).encode()) + encode_suffix(draw(TIMESTAMPS), draw(SEQUENCES))
    return Delivery(decode_task_id(where, data), where, data, payload, draw(TOKENS))


@given(st.lists(deliveries(), max_size=4))
def test_encoded_deliveries_match_protobuf_messages(found: list[Delivery]) -> None:
    expected = pb.ConsumeResponse()
    for one in found:
        task = Task.from_record(one.task_key, one.record, one.payload)
        message = task_message(task, with_events=False)
        assert pb.Task.FromString(encode_task(one)) == message
        assert one.task_id == task.id
        expected.deliveries.add(task=message, lease_token=one.token)
    assert pb.ConsumeResponse.FromString(encode_deliveries(found)) == expected
