"""Tests the fast functions that change a task's state by editing the bytes of its encoded record.

They must produce the same bytes as decoding the record into a `Record`, changing it and encoding it again.
"""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from tests.tasks.records import TIMESTAMPS, TOKENS, records
from z4sql.tasks.formats.events import EventKind
from z4sql.tasks.formats.record import (
    FLAG_BY_CLOCK,
    MAX_LEASE_OWNER_BYTES,
    NONE,
    Record,
    State,
    apply_ack,
    apply_lease,
)

pytestmark = pytest.mark.slow

OWNERS = st.binary(max_size=MAX_LEASE_OWNER_BYTES) | st.text(max_size=85).map(str.encode)


@given(records(State.SCHEDULED), OWNERS, TIMESTAMPS, TIMESTAMPS, TOKENS, TIMESTAMPS)
def test_fast_lease_matches_lease_through_record(
    stored: tuple[bytes, bytes], owner: bytes, until_us: int, stamp_us: int, token: int, clock_us: int
) -> None:
    record = Record(stored[0])
    due_us = record.next_attempt_at_us
    found = apply_lease(
        stored[0], due_us, token, owner=owner, until_us=until_us, stamp_us=stamp_us, wall_us=clock_us
    )
    expired = record.expire_at_us != NONE and record.expire_at_us <= clock_us
    if expired or due_us > (clock_us if record.flags & FLAG_BY_CLOCK else stamp_us):
        assert found is None
        return
    record.state, record.lease_token = State.LEASED, token
    record.attempts = min(record.attempts + 1, (1 << 32) - 1)
    record.last_attempt_at_us, record.lease_until_us, record.lease_owner = stamp_us, until_us, owner
    record.add_event(EventKind.LEASED, stamp_us, owner)
    assert found == record.encode()


@given(records(State.LEASED), TIMESTAMPS)
def test_fast_ack_matches_ack_through_record(stored: tuple[bytes, bytes], stamp_us: int) -> None:
    record = Record(stored[0])
    token, until_us = record.lease_token, record.lease_until_us
    found = apply_ack(stored[0], token, stamp_us)
    record.add_event(EventKind.ACKED, stamp_us)
    record.finish(State.DONE, stamp_us)
    record.lease_token = token
    assert found == (record.encode(), until_us)


@given(records(), TIMESTAMPS, TOKENS)
def test_fast_transitions_require_matching_state_time_and_token(
    stored: tuple[bytes, bytes], at_us: int, token: int
) -> None:
    record = Record(stored[0])
    lease = apply_lease(
        stored[0], at_us, token, owner=b"owner", until_us=at_us, stamp_us=at_us, wall_us=at_us
    )
    assert lease is None or (record.state, record.next_attempt_at_us) == (State.SCHEDULED, at_us)
    done = apply_ack(stored[0], token, at_us)
    assert done is None or (record.state, record.lease_token) == (State.LEASED, token)
