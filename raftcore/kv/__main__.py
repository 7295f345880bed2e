"""``python -m raftcore.kv``: run a key-value node, or send requests to a cluster.

Exit codes::

    0    success
    1    the key or lease was not found, or a condition failed
    2    invalid usage, or a value out of range
    3    the cluster is unavailable; nothing was changed, so it is safe to retry
    4    the outcome is unknown
    5    the request was rejected; the message gives the reason
    6    the node or its disk failed
    130  interrupted

Errors are printed as one line on standard error. Keys and values are bytes. A value of ``-`` is read from
standard input.
"""

import argparse
import asyncio
import gc
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any

import structlog
import uvloop
from google.protobuf.message import Message

import raftcore as raft
from raftcore.kv._pb import kv_pb2 as pb
from raftcore.kv.client import KvClient
from raftcore.kv.errors import BadRequest, Full, MembershipRejected, NotTheLeader, OverQuota, Unavailable
from raftcore.kv.node import KvNode

DONE, ABSENT, USAGE, UNAVAILABLE, UNKNOWN, REJECTED, FAILED = range(7)
_CODES: dict[type[Exception], int] = {
    BadRequest: USAGE,
    ValueError: USAGE,
    Unavailable: UNAVAILABLE,
    NotTheLeader: UNAVAILABLE,
    raft.OutcomeUnknown: UNKNOWN,
    MembershipRejected: REJECTED,
    Full: REJECTED,
    OverQuota: REJECTED,
}


def main(arguments: list[str] | None = None) -> int:
    """Run one command and return its exit code."""
    options = _parser().parse_args(arguments)
    run_command = _serve if options.command == "serve" else _call
    try:
        return uvloop.run(run_command(options))
    except KeyboardInterrupt:
        return 130
    except (raft.RaftError, OSError, ValueError) as error:
        one_line = " ".join(str(error).split())
        print(f"raftcore.kv: {one_line}", file=sys.stderr)
        return _CODES.get(type(error), FAILED)


async def _serve(options: argparse.Namespace) -> int:
    structlog.configure(logger_factory=structlog.PrintLoggerFactory(sys.stderr))
    timeout_us = options.election_timeout_ms * 1000
    config = raft.HostConfig(
        name=options.name,
        address=options.address,
        listen=options.address,
        data_dir=options.data_dir / "log",
        core=raft.CoreConfig(election_timeout_us=timeout_us, heartbeat_interval_us=timeout_us // 6),
        state_sync_interval_s=options.sync_interval_s,
        trailing_entries=options.trailing_entries,
    )
    node = KvNode(config, in_memory=options.in_memory)

    stop = asyncio.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, stop.set)

    await node.start(options.bootstrap)
    try:
        gc.freeze()
        gc.set_threshold(50_000, 20, 100)
        print(f"ready {options.address}", flush=True)
        stopped = asyncio.create_task(stop.wait())
        await asyncio.wait((stopped, node.host.fatal), return_when=asyncio.FIRST_COMPLETED)
    finally:
        await node.stop()

    if node.host.fatal.done():
        raise raft.StorageError(f"{options.name} failed: {node.host.fatal.exception()}")
    return DONE


async def _call(options: argparse.Namespace) -> int:
    endpoints = options.endpoints.split(",")
    async with KvClient(endpoints, options.timeout_s) as client:
        match options.command:
            case "set":
                value = sys.stdin.buffer.read() if options.value == b"-" else options.value
                result = await client.set(
                    options.key,
                    value,
                    options.ttl_ms,
                    lease=options.lease,
                    expected_value=options.if_value,
                    expected_version=options.if_version,
                )
                return _print_result(result)
            case "delete":
                return _print_result(await client.delete(options.key))
            case "keep-lease":
                print(await client.keep_lease(os.fsencode(options.name), options.ttl_ms))
            case "end-lease":
                existed = await client.end_lease(os.fsencode(options.name))
                return DONE if existed else ABSENT
            case "get":
                item = await client.get(options.key, stale=options.stale)
                if item is None:
                    return ABSENT
                sys.stdout.buffer.write(item.value + b"\n")
            case "scan":
                found = await client.scan(options.prefix, options.limit, options.after, stale=options.stale)
                for item in found.items:
                    _print(item)
                if found.more:
                    after = os.fsdecode(found.items[-1].key)
                    print(f"raftcore.kv: more keys match; continue with --after {after!r}", file=sys.stderr)
            case "watch":
                # A count of 0 means no limit: it becomes negative, and never reaches 0 again.
                left = options.count
                async for change in client.watch(options.prefix, options.from_index):
                    _print(change)
                    left -= 1
                    if not left:
                        break
            case "info":
                _print(await client.info(endpoints[0]))
            case "ping":
                await client.info(endpoints[0])
            case action:
                await client.change(action, options.name, getattr(options, "address", ""))
    return DONE


def _print_result(result: pb.WriteResult) -> int:
    _print(result)
    return DONE if result.done else ABSENT


def _print(message: Message) -> None:
    """Print a protobuf message as one line of JSON."""
    print(json.dumps(message, default=_to_json), flush=True)


def _to_json(value: object) -> object:
    """Convert a message, bytes or a repeated field to a value that JSON can encode.

    Bytes that are not valid text become lone surrogates, which ``os.fsencode`` converts back.
    """
    match value:
        case Message():
            return {field.name: getattr(value, field.name) for field in value.DESCRIPTOR.fields}
        case bytes():
            return os.fsdecode(value)
        case repeated:
            return list(repeated)  # type: ignore[call-overload]  # nothing else is in a message


_SERVE = (
    "--name --address --data-dir --bootstrap --in-memory --election-timeout-ms --sync-interval-s"
    " --trailing-entries"
)
_COMMANDS = {
    "serve": ("run a node until it receives SIGINT or SIGTERM", _SERVE),
    "set": ("set a key", "key value --ttl-ms --lease --if-version --if-value"),
    "get": ("print a key's value", "key --stale"),
    "delete": ("delete a key", "key"),
    "keep-lease": ("create or renew a lease, and print its number", "name ttl_ms"),
    "end-lease": ("revoke a lease and delete its keys", "name"),
    "scan": ("print the keys with a prefix, as one JSON object per line", "prefix --limit --after --stale"),
    "watch": (
        "print the current keys and then their changes, as one JSON object per line",
        "--from-index --prefix --count",
    ),
    "add-node": ("add a voter", "name address"),
    "add-learner": ("add a learner (a non-voting member)", "name address"),
    "promote": ("promote a learner to a voter", "name"),
    "remove-node": ("remove a member", "name"),
    "transfer": ("transfer leadership to a node (default: the most up-to-date voter)", "name?"),
    "info": ("print the status of the first endpoint as JSON", ""),
    "ping": ("check that the first endpoint responds", ""),
}
_ARGUMENTS: dict[str, dict[str, Any]] = {
    "--name": {"required": True},
    "--address": {"required": True, "help": "host:port at which members and clients reach this node"},
    "--data-dir": {"required": True, "type": Path},
    "--bootstrap": {"action": "store_true", "help": "form a new cluster if the node has no data"},
    "--in-memory": {"action": "store_true", "help": "store the state in memory (for small data sets)"},
    "--election-timeout-ms": {"type": int, "default": 1000},
    "--sync-interval-s": {
        "type": float,
        "default": 60.0,
        "help": "seconds between syncs of the state to disk (default: 60)",
    },
    "--trailing-entries": {
        "type": int,
        "default": 10_000,
        "help": "number of log entries to retain after compaction (default: 10000)",
    },
    "key": {"type": os.fsencode},
    "value": {"type": os.fsencode},
    "prefix": {"type": os.fsencode},
    "name?": {"nargs": "?", "default": ""},
    "--ttl-ms": {"type": int, "default": 0, "help": "time to live in milliseconds (default: no expiry)"},
    "ttl_ms": {"type": int},
    "--lease": {
        "type": os.fsencode,
        "default": b"",
        "help": "lease to attach the key to; the key is deleted when the lease expires",
    },
    "--if-version": {
        "type": int,
        "help": "expected version of the key (0 means that the key must not exist)",
    },
    "--if-value": {"type": os.fsencode, "help": "expected value of the key"},
    "--stale": {"action": "store_true", "help": "allow a stale read from the node's local state"},
    "--limit": {"type": int, "default": 100},
    "--after": {"type": os.fsencode, "default": b"", "help": "key after which the scan starts"},
    "--from-index": {
        "type": int,
        "default": 0,
        "help": "log index of the first change to print, instead of the current keys",
    },
    "--prefix": {"type": os.fsencode, "default": b""},
    "--count": {
        "type": int,
        "default": 0,
        "help": "number of changes after which to exit (default: unlimited)",
    },
    "--endpoints": {
        "default": "127.0.0.1:7400",
        "help": "comma-separated host:port list of nodes (default: 127.0.0.1:7400)",
    },
    "--timeout-s": {"type": float, "default": 10.0},
}


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m raftcore.kv",
        description=__doc__,
        formatter_class=argparse.RawDescriptionHelpFormatter,
    )
    commands = parser.add_subparsers(dest="command", required=True)
    for name, (text, arguments) in _COMMANDS.items():
        command = commands.add_parser(name, help=text)
        argument_names = arguments.split()
        if name != "serve":
            argument_names += ["--endpoints", "--timeout-s"]
        for argument in argument_names:
            # A trailing "?" selects the optional variant in `_ARGUMENTS`, and is not part of the name.
            command.add_argument(argument.rstrip("?"), **_ARGUMENTS.get(argument, {}))
    return parser


if __name__ == "__main__":
    sys.exit(main())
