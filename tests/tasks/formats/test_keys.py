"""The functions that take keys apart return the parts from which the keys were built."""

from hypothesis import given
from hypothesis import strategies as st

from z4sql.proto.fields import MAX_PRIORITY, Extra
from z4sql.tasks.formats import keys
from z4sql.tasks.formats.record import encode_lane, lane_of, priority_of, split_lane_name

NAMES = st.text(min_size=1, max_size=63).map(str.encode)
TIMES_US = st.integers(-keys.BIAS, keys.BIAS - 1)
SEQUENCES = st.integers(0, (1 << 64) - 1)
SUFFIXES = st.builds(keys.encode_suffix, TIMES_US, SEQUENCES)
LEVELS = st.integers(0, 255)


@given(NAMES, TIMES_US, SEQUENCES)
def test_task_key_splits_into_its_parts(name: bytes, deliver_at_us: int, sequence: int) -> None:
    ns_prefix = keys.namespace_prefix(name)
    suffix = keys.encode_suffix(deliver_at_us, sequence)
    task_key = ns_prefix + suffix
    stored = keys.TASK + task_key

    assert (keys.kind_of(stored), keys.strip_kind(stored)) == (keys.TASK, task_key)
    assert keys.split_task_key(task_key) == keys.split_namespace(task_key) == (ns_prefix, suffix)
    assert keys.namespace_of_task(task_key) == keys.namespace_of_key(stored) == ns_prefix
    assert keys.namespace_of_new_task(ns_prefix + keys.time_bytes(deliver_at_us)) == ns_prefix
    assert keys.namespace_name(ns_prefix) == keys.decode_namespace(task_key).encode() == name
    assert keys.namespace_length(task_key) == len(name)

    for key in (suffix, task_key, stored):
        assert keys.suffix_of(key) == suffix
        assert keys.deliver_at_of(key) == keys.decode_time(keys.encoded_deliver_at_of(key)) == deliver_at_us
        assert keys.encoded_sequence_of(key) == keys.SEQUENCE.pack(sequence)
        assert keys.parse_id(keys.format_key_id(key)) == (deliver_at_us, sequence)


@given(NAMES, TIMES_US, TIMES_US, SEQUENCES)
def test_moved_key_keeps_namespace_and_sequence(name: bytes, old_us: int, new_us: int, sequence: int) -> None:
    ns_prefix = keys.namespace_prefix(name)
    task_key = ns_prefix + keys.encode_suffix(old_us, sequence)

    moved = keys.replace_deliver_at(task_key, keys.time_bytes(new_us))

    assert moved == ns_prefix + keys.encode_suffix(new_us, sequence)


@given(NAMES, LEVELS, TIMES_US, SUFFIXES)
def test_entry_splits_into_its_parts(name: bytes, number: int, due_us: int, suffix: bytes) -> None:
    ns_prefix = keys.namespace_prefix(name)
    level = keys.level_prefix(ns_prefix, number)
    time = keys.time_bytes(due_us)
    entry = keys.index_key(keys.DUE, level + suffix, due_us)
    position = keys.strip_kind(entry)

    assert keys.prefix_of_entry(entry) == keys.DUE + level
    assert keys.tail_of_entry(entry) == time + suffix
    assert keys.encoded_time_of(entry) == time
    assert keys.start_of_time(entry) == keys.DUE + level + time
    assert keys.split_time(position, level) == (due_us, suffix)

    assert (keys.namespace_of_level(level), keys.level_number(level)) == (ns_prefix, number)
    assert keys.is_plain_level(level) == keys.is_plain_level(position) == (number == 0)
    assert level.startswith(keys.upper_levels_prefix(ns_prefix)) == (number > 0)
    if number:
        assert keys.to_plain_cursor(ns_prefix, position) == ns_prefix + time + suffix


@given(NAMES, TIMES_US, SUFFIXES)
def test_bounds_enclose_a_position(name: bytes, due_us: int, suffix: bytes) -> None:
    level = keys.namespace_prefix(name)
    position = level + keys.time_bytes(due_us) + suffix

    assert keys.start_of_time(position) < keys.key_after(keys.position_before(position)) <= position
    assert position < level + keys.AFTER_ALL_TAILS
    assert level + suffix < level + keys.AFTER_ALL_SUFFIXES
    assert keys.time_bytes(due_us) < keys.AFTER_ALL_TIMES


@given(st.binary(max_size=3), st.binary(max_size=3), st.integers(0, 254))
def test_scan_bounds_admit_exactly_the_intended_keys(start: bytes, rest: bytes, last_byte: int) -> None:
    prefix = start + bytes((last_byte,))

    for key in (rest, start + rest, prefix, prefix + rest, start + bytes((last_byte + 1,))):
        assert (key >= keys.key_after(prefix)) == (key > prefix)
        assert (prefix <= key < keys.prefix_end(prefix)) == key.startswith(prefix)


@given(st.integers(0, MAX_PRIORITY), NAMES.filter(lambda name: b"\0" not in name), st.just(b"") | NAMES)
def test_order_splits_into_priority_scope_and_name(priority: int, name: bytes, scope: bytes) -> None:
    lane = encode_lane(Extra.GROUP, name, scope)
    order = bytes((priority,)) + lane

    assert (priority_of(order), lane_of(order)) == (priority, lane)
    assert split_lane_name(lane) == (keys.namespace_prefix(scope) if scope else b"", name)


def test_empty_order_has_priority_zero_and_no_lane() -> None:
    assert (priority_of(b""), lane_of(b"")) == (0, b"")
