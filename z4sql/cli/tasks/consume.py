"""``z4t consume``: print due tasks, or run a program for each, and acknowledge them."""

from __future__ import annotations

import argparse
import base64
import json
import sys
from contextlib import suppress
from datetime import datetime, timedelta
from typing import TYPE_CHECKING

from z4sql.cli.base.connection import TIMEOUT_S, create_async_client, order_endpoints
from z4sql.cli.base.errors import INTERRUPTED, OK, USAGE, CommandError
from z4sql.cli.base.parser import (
    Commands,
    add_command,
    parse_count_argument,
    parse_duration_argument,
    read_namespace,
)

if TYPE_CHECKING:
    import asyncio

    from z4sql.client import AsyncClient, Delivery, Task

_PREFETCH = 100
_GRACE = timedelta(seconds=30)
_POLL_S = 1.0


def add(commands: Commands) -> None:
    """Register the ``consume`` command."""
    parser = add_command(
        commands,
        "consume",
        _consume,
        "print due tasks, or run a program for each, and acknowledge them",
        example="z4t consume welcome_emails --exec 'sendmail -t' --concurrency 4",
    )
    parser.add_argument(
        "names",
        nargs="*",
        metavar="NAMESPACE",
        help="namespaces, or patterns such as 'mail.*' (default: -ns)",
    )
    parser.add_argument(
        "--exec",
        dest="program",
        metavar="CMD",
        help="shell command to run for each task. It receives the payload on stdin, and Z4_TASK_ID, "
        "Z4_TASK_NAMESPACE, Z4_TASK_ATTEMPT, Z4_TASK_DELIVER_AT and Z4_TASK_METADATA (JSON) in its "
        "environment. Exit code 0 acks the task, and any other code nacks it (default: print the "
        "task)",
    )
    parser.add_argument(
        "--store-result",
        action="store_true",
        help="store the standard output of the --exec command as the task's result instead of printing it. "
        "If the output exceeds 64 KiB, the task is marked as dead",
    )
    parser.add_argument(
        "--concurrency",
        type=parse_count_argument,
        default=1,
        metavar="N",
        help="maximum number of concurrent --exec commands (default: 1)",
    )
    parser.add_argument(
        "--dead-on",
        type=parse_count_argument,
        metavar="CODE",
        help="exit code that marks the task as dead without a retry (default: none)",
    )
    parser.add_argument(
        "--snooze-on",
        type=parse_count_argument,
        metavar="CODE",
        help="exit code that snoozes the task without using an attempt (default: none)",
    )
    parser.add_argument(
        "--count",
        type=parse_count_argument,
        metavar="N",
        help="number of tasks after which to exit (default: no limit)",
    )
    parser.add_argument(
        "--lease",
        type=parse_duration_argument,
        metavar="DURATION",
        help="lease duration (default: the namespace's ack deadline)",
    )
    parser.add_argument(
        "--grace",
        type=parse_duration_argument,
        default=_GRACE,
        metavar="DURATION",
        help="time for running programs to finish after SIGTERM or SIGINT (default: 30s)",
    )
    parser.add_argument(
        "--attempt-timeout",
        type=parse_duration_argument,
        metavar="DURATION",
        help="time after which an attempt fails and its program is stopped (default: the namespace's)",
    )
    parser.add_argument(
        "--consumer",
        default="",
        metavar="NAME",
        help="consumer name, shown as the lease owner (default: generated)",
    )
    parser.add_argument(
        "--no-ack",
        action="store_true",
        help="print each task and release it without using an attempt",
    )


def _consume(options: argparse.Namespace) -> int:
    import asyncio

    namespaces = [read_namespace(options, name) for name in options.names or [None]]
    for flag, value in (
        ("--dead-on", options.dead_on),
        ("--snooze-on", options.snooze_on),
        ("--store-result", options.store_result or None),
    ):
        if options.program is None and value is not None:
            raise CommandError(f"{flag} requires --exec", USAGE)
    if options.program is not None and options.no_ack:
        raise CommandError("--no-ack cannot be combined with --exec", USAGE)
    return asyncio.run(_run(options, namespaces, order_endpoints(options)))


async def _run(options: argparse.Namespace, namespaces: list[str], endpoints: list[str]) -> int:
    """Consume tasks until ``--count`` is reached or a signal arrives, and return the exit code.

    A second signal stops running programs instead of waiting for them. Unacknowledged tasks are released.
    """
    import asyncio
    import signal

    stopping = asyncio.Event()
    interrupted = False

    def on_signal(number: int) -> None:
        nonlocal interrupted
        interrupted = interrupted or number == signal.SIGINT
        if stopping.is_set():
            consumer_task.cancel()
        stopping.set()

    loop = asyncio.get_running_loop()
    async with create_async_client(options, endpoints, TIMEOUT_S) as client:
        consumer_task = asyncio.create_task(_handle_deliveries(options, namespaces, client, stopping))
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, on_signal, number)
        await asyncio.wait([consumer_task])
    if not consumer_task.cancelled():
        consumer_task.result()
    return INTERRUPTED if interrupted else OK


async def _handle_deliveries(
    options: argparse.Namespace, namespaces: list[str], client: AsyncClient, stopping: asyncio.Event
) -> None:
    """Receive tasks and handle them concurrently, up to the consumer's prefetch limit."""
    import asyncio

    from z4sql.cli.tasks.programs import Programs

    programs = None
    if options.program is not None:
        programs = Programs(
            options.program, options.dead_on, options.snooze_on, stores_result=options.store_result
        )
    in_flight: set[asyncio.Task[None]] = set()
    finished = asyncio.Event()
    async with client.consume(
        namespaces,
        prefetch=_PREFETCH if programs is None else options.concurrency,
        lease=options.lease,
        limit=options.count,
        name=options.consumer,
        timeout=options.attempt_timeout or None,
    ) as deliveries:

        async def watch() -> None:
            await stopping.wait()
            finished.set()
            await deliveries.drain()

        watching = asyncio.create_task(watch())
        try:
            for namespace in namespaces:
                await _warn_if_new_namespace(client, namespace)
            async for delivery in deliveries:
                if programs is not None:
                    if _is_stdout_closed():
                        await deliveries.drain()
                        await delivery.release()
                        raise BrokenPipeError
                    handling = programs.handle(delivery)
                else:
                    print(_format_task(options, delivery.task), flush=True)
                    handling = (
                        _release_later(delivery, finished) if options.no_ack else _acknowledge(delivery)
                    )
                handled = asyncio.create_task(handling)
                in_flight.add(handled)
                handled.add_done_callback(in_flight.discard)
            finished.set()
            if in_flight:
                await asyncio.wait(
                    in_flight, timeout=options.grace.total_seconds() if stopping.is_set() else None
                )
        finally:
            watching.cancel()
            for handled in in_flight:
                handled.cancel()
            if in_flight:
                await asyncio.wait(in_flight)


async def _warn_if_new_namespace(client: AsyncClient, namespace: str) -> None:
    """Warn if the namespace does not exist, because the command would wait forever on a misspelled name."""
    from z4sql.client import NotFound, Z4Error

    if namespace.endswith("*"):
        return
    try:
        await client.namespaces.get(namespace)
    except NotFound:
        print(f"z4t: namespace {namespace!r} does not exist yet; waiting for its first task", file=sys.stderr)
    except Z4Error:
        # The warning is optional, so ignore permission errors and temporary failures.
        return


def _is_stdout_closed() -> bool:
    """Return True if standard output is a pipe whose reader has closed it.

    In that case, every ``--exec`` program that writes output would fail and waste an attempt of its task.
    """
    import select

    poller = select.poll()
    poller.register(1, 0)
    return any(events & select.POLLERR for _, events in poller.poll(0))


async def _acknowledge(delivery: Delivery) -> None:
    await delivery.ack()


async def _release_later(delivery: Delivery, finished: asyncio.Event) -> None:
    """Release a task unchanged after a short delay, so that it is not redelivered immediately."""
    import asyncio

    with suppress(TimeoutError):
        await asyncio.wait_for(finished.wait(), min(_POLL_S, delivery.lease_s / 2))
    await delivery.release()


def _format_task(options: argparse.Namespace, task: Task) -> str:
    if options.output == "json":
        from z4sql.cli.base.output import task_json

        return json.dumps(task_json(task), separators=(",", ":"), ensure_ascii=False)
    return json.dumps(legacy_task_json(task, later=options.queue is not None), indent=2, ensure_ascii=False)


def legacy_task_json(task: Task, *, later: bool) -> dict[str, object]:
    """Convert a task to the JSON format of the original Go tool, which omits zero values.

    Args:
        task: The task to convert.
        later: Use the field names of the later Go version, which calls a namespace a queue.
    """
    fields: dict[str, object] = {"id": task.id, "queue" if later else "namespace": task.namespace}
    if task.metadata:
        fields["metadata"] = task.metadata
    if task.payload:
        fields["payload"] = base64.b64encode(task.payload).decode()
    fields["schedule_time" if later else "deliver_at"] = _timestamp_json(task.deliver_at)
    if task.attempts > 1 and task.last_attempt_at is not None:
        fields["last_retry"] = _timestamp_json(task.last_attempt_at)
    fields["created_at"] = _timestamp_json(task.created_at)
    return fields


def _timestamp_json(at: datetime) -> dict[str, int]:
    stamp = {"seconds": int(at.replace(microsecond=0).timestamp()), "nanos": at.microsecond * 1000}
    return {name: value for name, value in stamp.items() if value}
