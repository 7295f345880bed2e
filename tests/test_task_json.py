"""Tests for the order of the callbacks in an export."""

from hypothesis import given
from hypothesis import strategies as st

from z4sql.task_json import Batches, sort_callbacks

NAMES = st.builds(
    Batches, st.sampled_from(["a", "b"]), st.sampled_from(["", *"1234"]), st.sampled_from("1234")
)


@given(st.lists(NAMES, max_size=12))
def test_every_callback_is_kept_even_in_a_cycle(callbacks):
    assert sorted(sort_callbacks(list(enumerate(callbacks)))) == list(range(len(callbacks)))


@given(st.lists(NAMES.filter(lambda names: not names.batch or names.after_batch < names.batch), max_size=12))
def test_callback_follows_the_members_of_its_batch(callbacks):
    ordered = sort_callbacks([(names, names) for names in callbacks])
    for position, names in enumerate(ordered):
        assert (names.owner, names.after_batch) not in {(one.owner, one.batch) for one in ordered[position:]}
