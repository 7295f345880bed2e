"""``z4t shard``, ``replica`` and ``bus``: manage key-value shards hosted on a subset of peers."""

from __future__ import annotations

import argparse
import json
import secrets
import sys
import time
from typing import TYPE_CHECKING, Any, Final

from z4sql.cli.base.errors import USAGE, CommandError
from z4sql.cli.base.output import confirm, format_count, print_json
from z4sql.cli.base.parser import Commands, add_command, parse_count_argument
from z4sql.cli.cluster.members import call_admin, list_shards
from z4sql.cli.cluster.placement import planned, recorded
from z4sql.proto.rpcs import Rpc

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from z4sql.proto import z4_pb2 as pb

_PLACED_S: Final = 30.0
_POLL_S: Final = 0.1
_TOLD_S: Final = 2.0
"""Time allowed for a shard's placement to propagate to all peers, in seconds."""
_ANY: Final = "any"


def add(commands: Commands) -> None:
    """Register ``shard``, ``replica`` and ``bus`` with their subcommands."""
    verbs = _group(commands, "shard", "make a key-value store of its own, on some of the peers")
    listing = add_command(
        verbs,
        "list",
        list_shards,
        "list the shards with their leaders and replicas",
        example="z4t shard list",
    )
    listing.set_defaults(shard="")
    getting = add_command(
        verbs, "get", list_shards, "show the leader and replicas of a shard", example="z4t shard get sessions"
    )
    getting.add_argument("shard", metavar="NAME")
    creating = add_command(
        verbs, "create", _create, "create one, and wait until it is there",
        example="z4t shard create sessions --replicas 3 --spread zone",
    )  # fmt: skip
    creating.add_argument("shard", metavar="NAME")
    creating.add_argument(
        "--replicas", type=parse_count_argument, default=3, metavar="N", help="how many peers have it (3)"
    )
    setting = add_command(verbs, "set", _set, "have more copies of one, or fewer, or have them elsewhere")
    setting.add_argument("shard", metavar="NAME")
    setting.add_argument("--replicas", type=parse_count_argument, required=True, metavar="N")
    for parser, usual in ((creating, " (zone)"), (setting, "")):
        parser.add_argument(
            "--spread", default="", metavar="TAG", help=f"on peers whose tags TAG=... differ{usual}"
        )
        parser.add_argument(
            "--on",
            type=_tags,
            default=(),
            metavar="TAG,...|any",
            help="on peers that have all of these tags, or on any",
        )
    deleting = add_command(verbs, "delete", _delete, "delete one, with all that it holds")
    deleting.add_argument("shard", metavar="NAME")
    deleting.add_argument("--yes", action="store_true", help="do not ask")
    verbs = _group(commands, "replica", "say which peers have a copy of such a store")
    for name, run, explanation in (
        ("add", _add, "have one more copy of a shard, on a peer"),
        ("delete", _remove, "take a copy back that was added so"),
    ):
        placing = add_command(verbs, name, run, explanation)
        placing.add_argument("shard", metavar="SHARD")
        placing.add_argument("--on", required=True, metavar="PEER")
    verbs.choices["add"].add_argument("--learner", action="store_true", help="a copy that does not vote")
    verbs = _group(commands, "bus", "send commands to such a store, and questions, as its machine takes them")
    proposing = add_command(
        verbs, "propose", _propose, "have a command carried out, and print its result",
        example="""z4t bus propose sessions '{"set": {"key": "a", "value": "1"}}'""",
    )  # fmt: skip
    proposing.add_argument("shard", metavar="SHARD")
    proposing.add_argument(
        "command_text", metavar="COMMAND", help="as JSON: set, delete, batch, lease, end_lease"
    )
    asking = add_command(
        verbs,
        "query",
        _query,
        "ask what it has",
        example="""z4t bus query sessions '{"get": {"key": "a"}}'""",
    )
    asking.add_argument("shard", metavar="SHARD")
    asking.add_argument("question", metavar="QUESTION", help="as JSON: get or scan")
    asking.add_argument(
        "--linearizable",
        action="store_true",
        help="see all that was carried out before, not what one copy has",
    )


def _group(commands: Commands, name: str, explanation: str) -> Commands:
    group = add_command(commands, name, None, explanation)
    verbs: Commands = group.add_subparsers(dest="verb", required=True, metavar="COMMAND")
    return verbs


def _create(options: argparse.Namespace) -> None:
    recorded(options, Rpc.CREATE_SHARD, _wanted(options))
    found = _placed(options)
    if found is None:
        print(f"{options.shard} is not there yet: see `z4t plan`", file=sys.stderr)
        return
    print(f"{options.shard} is on {' '.join(found.member_ids)}")
    if len(found.member_ids) < options.replicas:
        print(
            f"{len(found.member_ids)} of {options.replicas} replicas placed: no other peer is eligible",
            file=sys.stderr,
        )


def _tags(text: str) -> tuple[str, ...]:
    return tuple(tag.strip() for tag in text.split(",") if tag.strip())


def _wanted(options: argparse.Namespace, *, change: bool = False) -> pb.CreateShardRequest:
    from z4sql.proto import z4_pb2 as pb

    is_any = options.on == (_ANY,)
    return pb.CreateShardRequest(
        name=options.shard,
        replicas=options.replicas,
        spread=options.spread,
        tags=() if is_any else options.on,
        any_tags=is_any,
        change=change,
    )


def _placed(options: argparse.Namespace) -> pb.Shard | None:
    """Wait until the shard has the requested replicas, or as many as possible, and return it.

    Return None if the wait times out.
    """
    from z4sql.proto import z4_pb2 as pb

    now_s = time.monotonic()
    deadline_s, rests_from_s = now_s + _PLACED_S, now_s
    while now_s < deadline_s:
        info = pb.ClusterInfo()
        call_admin(options, Rpc.GET_CLUSTER_INFO, pb.GetClusterInfoRequest(), info)
        found = next(
            (shard for shard in info.shards if shard.name == options.shard and shard.leader_id), None
        )
        if found is None or planned(options).steps:
            rests_from_s = now_s
        elif len(found.member_ids) >= options.replicas or now_s - rests_from_s > _TOLD_S:
            return found
        time.sleep(_POLL_S)
        now_s = time.monotonic()
    return None


def _set(options: argparse.Namespace) -> None:
    recorded(options, Rpc.CREATE_SHARD, _wanted(options, change=True))
    print(f"{options.shard} is to be on {format_count(options.replicas, 'peer')}: see `z4t plan`")


def _delete(options: argparse.Namespace) -> None:
    from z4sql.proto import z4_pb2 as pb

    confirm(f"delete {options.shard!r} with all that it holds?", yes=options.yes)
    recorded(options, Rpc.DELETE_SHARD, pb.DeleteShardRequest(name=options.shard))
    print(f"{options.shard} is deleted")


def _add(options: argparse.Namespace) -> None:
    _place(options, reader=options.learner)
    print(f"{options.on} gets a copy of {options.shard}{', which does not vote' if options.learner else ''}")


def _remove(options: argparse.Namespace) -> None:
    _place(options, undo=True)
    print(f"{options.on} gives its copy of {options.shard} up")


def _place(options: argparse.Namespace, **how: bool) -> None:
    from z4sql.proto import z4_pb2 as pb

    request = pb.PlaceReplicaRequest(shard=options.shard, member_id=options.on, **how)
    recorded(options, Rpc.PLACE_REPLICA, request)


def _propose(options: argparse.Namespace) -> None:
    from raftcore.kv._pb import kv_pb2 as kv

    command = kv.Command()
    _read(command, options.command_text)
    if not (command.request_id or command.HasField("lease") or command.HasField("end_lease")):
        command.request_id = secrets.token_hex(8).encode()
    result = kv.WriteResult()
    _call(options, Rpc.PROPOSE_TO_SHARD, command, result)
    print_json({"done": result.done} | _shown(result), lines=True)


def _query(options: argparse.Namespace) -> None:
    from raftcore.kv._pb import kv_pb2 as kv

    question = kv.Request()
    _read(question, options.question)
    found = kv.Items()
    _call(options, Rpc.QUERY_SHARD, question, found, stale=not options.linearizable)
    print_json(_shown(found), lines=True)


def _call(
    options: argparse.Namespace, rpc: Rpc, request: Message, answer: Message, *, stale: bool = False
) -> None:
    from z4sql.proto import z4_pb2 as pb

    call = pb.ShardRequest(shard=options.shard, data=request.SerializeToString(), stale=stale)
    answered = pb.ShardResponse()
    call_admin(options, rpc, call, answered)
    answer.ParseFromString(answered.data)


def _read(message: Message, text: str) -> None:
    """Parse the JSON `text` into a protobuf message. Bytes fields are given as plain strings.

    Raises:
        CommandError: If `text` is not valid JSON for this message type.
    """
    try:
        _fill(message, json.loads(text))
    except (ValueError, TypeError, AttributeError) as problem:
        raise CommandError(f"not a {message.DESCRIPTOR.name} as JSON: {problem}", USAGE) from None


def _fill(message: Any, given: dict[str, Any]) -> None:
    for name, value in given.items():
        field = message.DESCRIPTOR.fields_by_name.get(name)
        if field is None:
            known = ", ".join(message.DESCRIPTOR.fields_by_name)
            raise ValueError(f"there is no field {name!r}; known: {known}")
        if field.message_type is None:
            if field.type == field.TYPE_BYTES and not isinstance(value, str):
                raise ValueError(f"{name} must be a text, is {json.dumps(value)}")
            setattr(message, name, value.encode() if field.type == field.TYPE_BYTES else value)
        elif isinstance(value, list):
            for each in value:
                _fill(getattr(message, name).add(), each)
        else:
            getattr(message, name).SetInParent()
            _fill(getattr(message, name), value)


def _shown(message: Message) -> dict[str, object]:
    """Convert the populated fields of a protobuf message to a dictionary, decoding bytes as UTF-8."""

    def shown(value: Any) -> object:
        if isinstance(value, bytes):
            return value.decode(errors="replace")
        if isinstance(value, bool | int | str):
            return value
        return _shown(value) if hasattr(value, "DESCRIPTOR") else [shown(each) for each in value]

    return {field.name: shown(value) for field, value in message.ListFields()}
