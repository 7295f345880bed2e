"""Takes the steps of a bulk change for as long as the deadline of its call allows."""

import asyncio
import time
from collections.abc import AsyncIterator
from typing import Final, NamedTuple

from grpc import StatusCode

from z4sql.server.rpc.errors import OUTCOME_UNKNOWN, CallError, quota_exceeded
from z4sql.server.rpc.methods import Context
from z4sql.server.services.read_tasks import RESPONSE_MARGIN_S
from z4sql.tasks.errors import QuotaExceeded, TaskHeld

FROM_START: Final = "start"
"""The page token of a change that removes the tasks from its own selection, such as a namespace's deletion.

The token holds no position, because the next call simply starts with the first remaining task.
"""
_PART_S: Final = 1.0
"""How long a bulk change runs before it returns a partial result, if the caller allows one, in seconds."""


class Step(NamedTuple):
    """The result of one step of a bulk change, which processes tasks a limited number at a time."""

    changed: int
    page_token: str
    """The token with which a later call can resume after this step, or empty if resuming here is not
    possible.
    """
    is_costly_to_resume: bool = False
    """Whether the call continues after this step for as long as its deadline allows."""


class BulkRun:
    """Executes a bulk change of tasks step by step, and counts the affected tasks in `count`.

    Execution stops shortly before the caller's deadline, so that the caller still learns how many tasks were
    changed.
    """

    def __init__(self, context: Context, *, allow_partial: bool, dry_run: bool = False) -> None:
        self.count = 0
        self.is_out_of_time = False
        self._context = context
        self._allow_partial = allow_partial
        self._verb = "counted" if dry_run else "changed"

    async def take_steps(self, steps: AsyncIterator[Step]) -> str:
        """Execute the steps of a bulk change until all are done or time runs out.

        Returns:
            A page token with which the client can resume, or an empty string if the change is complete.

        Raises:
            CallError: If a step fails, or if time runs out and the caller accepts no partial result.
        """
        try:
            page_token = await self._run_until_stopped(steps)
        except CallError as error:
            if self.count:
                # The original error might claim that nothing was changed.
                raise self._build_error(f"was interrupted ({error.reason})") from None
            raise error from None
        except QuotaExceeded as violation:
            raise quota_exceeded(violation, f"redrive stopped after {self.count} tasks: ") from None
        except TaskHeld as held:
            prefix = f"deletion stopped after {self.count} tasks: " if self.count else ""
            raise build_held_error(held, prefix) from None

        if page_token and not self._allow_partial:
            raise self._build_error("ran out of time")
        return page_token

    async def _run_until_stopped(self, steps: AsyncIterator[Step]) -> str:
        """Return the token of the step after which the call must stop, or an empty string at the end."""
        started_s = time.monotonic()
        previous_step_s = started_s
        longest_step_s = 0.0

        async for step in steps:
            self.count += step.changed

            now_s = time.monotonic()
            longest_step_s = max(longest_step_s, now_s - previous_step_s)
            previous_step_s = now_s

            # Continue only if there is time to respond after a step that takes twice as long as any before.
            left_s = self._context.time_remaining()
            is_late = left_s is not None and left_s < 2 * longest_step_s + RESPONSE_MARGIN_S
            is_part_done = now_s - started_s >= _PART_S and not step.is_costly_to_resume

            should_stop = is_late or (is_part_done and self._allow_partial)
            if should_stop and step.page_token:
                self.is_out_of_time = True
                return step.page_token

            await asyncio.sleep(0)

        return ""

    def _build_error(self, cause: str) -> CallError:
        return CallError(
            StatusCode.DEADLINE_EXCEEDED,
            f"bulk change {cause} after {self.count} tasks were {self._verb}. Repeat the call to continue",
            reason=OUTCOME_UNKNOWN,
        )


def build_held_error(held: TaskHeld, prefix: str = "") -> CallError:
    return CallError(StatusCode.FAILED_PRECONDITION, f"{prefix}{held}", reason="TASK_HELD", field="force")
