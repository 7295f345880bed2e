"""``z4t consume``: print due tasks, or run a program for each, and acknowledge them."""

from __future__ import annotations

import argparse
import base64
import json
import sys
from contextlib import suppress
from datetime import datetime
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

_CREDIT = 100
_GRACE_S = 30.0
_POLL_S = 1.0


def add(commands: Commands) -> None:
    """Register ``consume``."""
    parser = add_command(
        commands,
        "consume",
        _consume,
        "print due tasks, or run a program for each, and acknowledge them",
        example="z4t consume welcome_emails --exec 'sendmail -t' --concurrency 4",
    )
    parser.add_argument("name", nargs="?", metavar="NAMESPACE", help="name of the namespace (default: -ns)")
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

    namespace = read_namespace(options, options.name)
    for flag, code in (("--dead-on", options.dead_on), ("--snooze-on", options.snooze_on)):
        if options.program is None and code is not None:
            raise CommandError(f"{flag} requires --exec", USAGE)
    if options.program is not None and options.no_ack:
        raise CommandError("--no-ack cannot be combined with --exec", USAGE)
    return asyncio.run(_run(options, namespace, order_endpoints(options)))


async def _run(options: argparse.Namespace, namespace: str, endpoints: list[str]) -> int:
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
            taking.cancel()
        stopping.set()

    loop = asyncio.get_running_loop()
    async with create_async_client(options, endpoints, TIMEOUT_S) as client:
        taking = asyncio.create_task(_take(options, namespace, client, stopping))
        for number in (signal.SIGTERM, signal.SIGINT):
            loop.add_signal_handler(number, on_signal, number)
        await asyncio.wait([taking])
    if not taking.cancelled():
        taking.result()
    return INTERRUPTED if interrupted else OK


async def _take(
    options: argparse.Namespace, namespace: str, client: AsyncClient, stopping: asyncio.Event
) -> None:
    """Handle deliveries concurrently. The consumer's credit limits how many are in progress."""
    import asyncio

    from z4sql.cli.tasks.programs import Programs

    programs = None
    if options.program is not None:
        programs = Programs(options.program, options.dead_on, options.snooze_on)
    open_ones: set[asyncio.Task[None]] = set()
    looked = asyncio.Event()
    async with client.consume(
        namespace,
        prefetch=_CREDIT if programs is None else options.concurrency,
        lease=options.lease,
        limit=options.count,
        name=options.consumer,
    ) as deliveries:

        async def watch() -> None:
            await stopping.wait()
            looked.set()
            await deliveries.drain()

        watching = asyncio.create_task(watch())
        try:
            await _announce(client, namespace)
            async for delivery in deliveries:
                if programs is not None:
                    if _nobody_reads():
                        await deliveries.drain()
                        await delivery.release()
                        raise BrokenPipeError
                    handling = programs.handle(delivery)
                else:
                    print(_text(options, delivery.task), flush=True)
                    handling = _give_back(delivery, looked) if options.no_ack else _acknowledge(delivery)
                handled = asyncio.create_task(handling)
                open_ones.add(handled)
                handled.add_done_callback(open_ones.discard)
            looked.set()
            if open_ones:
                await asyncio.wait(open_ones, timeout=_GRACE_S if stopping.is_set() else None)
        finally:
            watching.cancel()
            for handled in open_ones:
                handled.cancel()
            if open_ones:
                await asyncio.wait(open_ones)


async def _announce(client: AsyncClient, namespace: str) -> None:
    """Warn if the namespace does not exist, because a misspelled name would wait indefinitely."""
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


def _nobody_reads() -> bool:
    """Return True if standard output is a pipe whose reader has closed it.

    Every program would then fail and use up one of its task's attempts.
    """
    import select

    watched = select.poll()
    watched.register(1, 0)
    return any(events & select.POLLERR for _, events in watched.poll(0))


async def _acknowledge(delivery: Delivery) -> None:
    await delivery.ack()


async def _give_back(delivery: Delivery, looked: asyncio.Event) -> None:
    """Release a task unchanged after a short delay, so that it is not redelivered immediately."""
    import asyncio

    with suppress(TimeoutError):
        await asyncio.wait_for(looked.wait(), min(_POLL_S, delivery.lease_s / 2))
    await delivery.release()


def _text(options: argparse.Namespace, task: Task) -> str:
    if options.output == "json":
        from z4sql.cli.base.output import task_json

        return json.dumps(task_json(task), separators=(",", ":"), ensure_ascii=False)
    return json.dumps(first_generation(task, later=options.queue is not None), indent=2, ensure_ascii=False)


def first_generation(task: Task, *, later: bool) -> dict[str, object]:
    """Convert a task to the JSON format of the original Go tool, which omits zero values.

    Args:
        task: The task to convert.
        later: Use the field names of the later Go version, which calls a namespace a queue.
    """
    shown: dict[str, object] = {"id": task.id, "queue" if later else "namespace": task.namespace}
    if task.metadata:
        shown["metadata"] = task.metadata
    if task.payload:
        shown["payload"] = base64.b64encode(task.payload).decode()
    shown["schedule_time" if later else "deliver_at"] = _stamp(task.deliver_at)
    if task.attempts > 1 and task.last_attempt_at is not None:
        shown["last_retry"] = _stamp(task.last_attempt_at)
    shown["created_at"] = _stamp(task.created_at)
    return shown


def _stamp(at: datetime) -> dict[str, int]:
    stamp = {"seconds": int(at.replace(microsecond=0).timestamp()), "nanos": at.microsecond * 1000}
    return {name: value for name, value in stamp.items() if value}
