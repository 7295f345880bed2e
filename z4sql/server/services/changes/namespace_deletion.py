"""The steps of DeleteNamespace: check for held tasks, pause the namespace, purge it and delete it."""

import shlex
from collections.abc import AsyncIterator
from functools import partial

from grpc import StatusCode

from z4sql.patterns import WILDCARD, is_pattern
from z4sql.server.rpc.errors import CallError
from z4sql.server.rpc.methods import Context
from z4sql.server.services.changes.bulk_run import FROM_START, Step
from z4sql.server.services.changes.bulk_writer import IDS_PER_STEP, BulkWriter
from z4sql.server.services.context import ServiceContext
from z4sql.tasks.formats.results import NAMESPACE_DELETED, NAMESPACE_HAS_SCHEDULES
from z4sql.tasks.tables.namespaces import SettingsChange
from z4sql.tasks.transitions.changes import RangeChange


class NamespaceDeletion:
    """The part of a namespace's deletion that one call performs.

    Args:
        services: The components of this peer.
        writer: Reads and purges the tasks.
        context: The context of the call.
        namespace: The namespace to delete.
        purge: The change that purges all tasks of the namespace.
        unchecked_key: The task key from which to search for held tasks.
    """

    def __init__(
        self,
        services: ServiceContext,
        writer: BulkWriter,
        context: Context,
        *,
        namespace: str,
        purge: RangeChange,
        unchecked_key: bytes,
    ) -> None:
        self.unchecked_key = unchecked_key
        """The first task key that the search for held tasks has not reached."""
        self._services = services
        self._writer = writer
        self._context = context
        self._namespace = namespace
        self._purge = purge

    async def delete(self) -> AsyncIterator[Step]:
        """Delete the namespace in steps.

        Raises:
            TaskHeld: If a task is held and the purge is not forced.
            CallError: FAILED_PRECONDITION if future namespaces would lose their archive.
        """
        if is_pattern(self._namespace):
            await self._writer.catch_up()
            self._require_same_archive()

        if not self._purge.force:
            await self._writer.catch_up()
            while self._check_next_holds():
                yield Step(0, FROM_START)

        # Deleting a task would otherwise start the tasks that wait for it.
        if not is_pattern(self._namespace) and self._writer.open_reader().can_block(self._namespace):
            await self._pause()

        # The command deletes schedules first. Otherwise a backlog could add tasks faster than the purge.
        while (result := await self._try_to_delete()) != NAMESPACE_DELETED:
            if result != NAMESPACE_HAS_SCHEDULES:
                async for step in self._writer.change_range(self._namespace, self._purge):
                    yield Step(step.changed, FROM_START)
            yield Step(0, FROM_START)

    def _require_same_archive(self) -> None:
        """Refuse to delete an archived pattern, unless the pattern that replaces it has the same archive."""
        reader = self._writer.open_reader()
        archive = reader.archive(self._namespace)
        if archive is None:
            return

        # A new namespace inherits from the longest pattern that matches it.
        prefix = self._namespace.removesuffix(WILDCARD)
        shorter = (prefix[:length] + WILDCARD for length in reversed(range(len(prefix))))
        successor = next((pattern for pattern in shorter if reader.settings(pattern) is not None), None)
        inherited = None if successor is None else reader.archive(successor)
        if inherited is not None and inherited.location == archive.location:
            return

        command = f"z4 archive --disable {shlex.join(['--to', archive.location, self._namespace])}"
        raise CallError(
            StatusCode.FAILED_PRECONDITION,
            f"cannot delete the settings of {self._namespace!r}, because retention could then delete the "
            f"tasks of new namespaces before they are archived. First stop archiving with: {command}",
            reason="PATTERN_ARCHIVED",
        )

    def _check_next_holds(self) -> bool:
        """Search one step's tasks for a held one. Return True if unchecked tasks remain."""
        end_key = self._purge.to_key
        self.unchecked_key = self._writer.open_reader().check_holds(self.unchecked_key, end_key, IDS_PER_STEP)
        return self.unchecked_key != end_key

    async def _pause(self) -> None:
        change = SettingsChange(paused=True, paused_until_us=0)
        build_command = partial(self._services.builder.set_namespace, self._namespace, change)
        await self._services.forwarding.execute_change(build_command, self._context)

    async def _try_to_delete(self) -> bytes:
        """Commit the command that deletes the namespace. Its result shows what must be deleted first."""
        build_command = partial(self._services.builder.delete_namespace, self._namespace)
        async with self._services.bulk_turns.take(self._namespace):
            return await self._writer.execute(build_command)
