"""Tests that the client's validation of a new task agrees with the server's."""

from __future__ import annotations

from itertools import product

import pytest

from tests.tasks.task_log import TaskLog
from z4sql.client import InvalidArgument, NewTask
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.fields import TASK_OPTIONS, FieldType, TaskField
from z4sql.server.services.creation.request import new_task
from z4sql.server.services.creation.responses import rejection_error

CHOICES = {
    "group": ("", "g"),
    "limit_key": ("", "k"),
    "batch": ("", "b"),
    "after_batch": ("", "b", "c"),
    "scope": ("", "a.*", "b.*", "a.n"),
    "unique_key": ("", "u"),
    "unique_for": (None, 1, 11 * 366 * 86_400),
    "on_existing": ("skip", "refuse", "unknown"),
}


def test_client_and_server_reject_the_same_combinations_of_options() -> None:
    builder, rejected_fields = TaskLog().builder, set()
    for values in product(*CHOICES.values()):
        task = NewTask("a.n", **dict(zip(CHOICES, values, strict=True)))
        batch = pb.CreateTasksRequest(tasks=[task._to_request()])
        command = builder.create_tasks([new_task(task) for task in batch.tasks])
        if not command.invalid:
            task.validate()
            continue
        expected = rejection_error(command.invalid[0])
        with pytest.raises(InvalidArgument) as raised:
            task.validate()
        assert (raised.value.reason, raised.value.field) == (
            expected.reason,
            expected.field.removesuffix("_ms"),
        )
        rejected_fields.add(expected.field)
    assert rejected_fields == {"limit_key", "after_batch", "scope", "unique_for_ms", "on_existing"}


@pytest.mark.parametrize("option", TASK_OPTIONS, ids=lambda option: option.name)
def test_invalid_option_is_rejected_when_no_other_is_set(option: TaskField) -> None:
    is_name = option.type is FieldType.NAME
    too_large = "x" * option.limit + "*" if is_name else option.limit + 1
    invalid_values = [too_large, "a\n"] if is_name else [too_large]

    for value in invalid_values:
        with pytest.raises(InvalidArgument) as raised:
            NewTask("a.n", **{option.attribute: value}).validate()
        assert raised.value.field == option.attribute
