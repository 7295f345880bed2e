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
    verbs = _group(commands, "shard", "list shards, and manage key-value shards", example="z4t shard list")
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
    getting.add_argument("shard", metavar="NAME", help="name of the shard")
    creating = add_command(
        verbs,
        "create",
        _create,
        "create a key-value shard and wait for its replicas",
        example="z4t shard create sessions --replicas 3 --spread zone",
    )
    creating.add_argument("shard", metavar="NAME", help="name of the shard")
    creating.add_argument(
        "--replicas",
        type=parse_count_argument,
        default=3,
        metavar="N",
        help="number of replicas (default: 3)",
    )
    setting = add_command(
        verbs,
        "set",
        _set,
        "change the number or placement of a shard's replicas",
        example="z4t shard set sessions --replicas 5",
    )
    setting.add_argument("shard", metavar="NAME", help="name of the shard")
    setting.add_argument(
        "--replicas", type=parse_count_argument, required=True, metavar="N", help="number of replicas"
    )
    for parser, spread, tags in ((creating, "zone", "any"), (setting, "unchanged", "unchanged")):
        parser.add_argument(
            "--spread",
            default="",
            metavar="TAG",
            help=f"peer tag whose value should differ between replicas (default: {spread})",
        )
        parser.add_argument(
            "--on",
            type=_tags,
            default=(),
            metavar="TAG,...|any",
            help=f"tags that a peer must have to host a replica, or 'any' (default: {tags})",
        )
    deleting = add_command(
        verbs,
        "delete",
        _delete,
        "delete a key-value shard and all its keys",
        example="z4t shard delete sessions --yes",
    )
    deleting.add_argument("shard", metavar="NAME", help="name of the shard")
    deleting.add_argument("--yes", action="store_true", help="skip the confirmation prompt")
    verbs = _group(
        commands,
        "replica",
        "add or delete a replica of a key-value shard",
        example="z4t replica add sessions --on peer4",
    )
    for name, run, explanation in (
        ("add", _add, "add a replica of a shard on a peer"),
        ("delete", _remove, "delete a replica that `z4t replica add` created"),
    ):
        placing = add_command(
            verbs, name, run, explanation, example=f"z4t replica {name} sessions --on peer4"
        )
        placing.add_argument("shard", metavar="SHARD", help="name of the shard")
        placing.add_argument("--on", required=True, metavar="PEER", help="ID of the peer")
    verbs.choices["add"].add_argument("--learner", action="store_true", help="add a non-voting replica")
    verbs = _group(
        commands,
        "bus",
        "send raw commands and queries to a key-value shard",
        example="""z4t bus query sessions '{"get": {"key": "a"}}'""",
    )
    proposing = add_command(
        verbs,
        "propose",
        _propose,
        "commit a command through Raft and print its result",
        example="""z4t bus propose sessions '{"set": {"key": "a", "value": "1"}}'""",
    )
    proposing.add_argument("shard", metavar="SHARD", help="name of the shard")
    proposing.add_argument(
        "command_text",
        metavar="COMMAND",
        help="JSON object with one of: set, delete, batch, lease, end_lease",
    )
    asking = add_command(
        verbs,
        "query",
        _query,
        "run a read-only query and print its result",
        example="""z4t bus query sessions '{"get": {"key": "a"}}'""",
    )
    asking.add_argument("shard", metavar="SHARD", help="name of the shard")
    asking.add_argument("question", metavar="QUERY", help="JSON object with one of: get, scan")
    asking.add_argument(
        "--linearizable",
        action="store_true",
        help="see all committed writes (default: a possibly stale read from one replica)",
    )


def _group(commands: Commands, name: str, explanation: str, *, example: str) -> Commands:
    group = add_command(commands, name, None, explanation, example=example)
    verbs: Commands = group.add_subparsers(dest="verb", required=True, metavar="COMMAND")
    return verbs


def _create(options: argparse.Namespace) -> None:
    recorded(options, Rpc.CREATE_SHARD, _wanted(options))
    found = _placed(options)
    if found is None:
        print(f"shard {options.shard} is not ready yet: see `z4t plan`", file=sys.stderr)
        return
    print(f"{options.shard} has replicas on {' '.join(found.member_ids)}")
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
    print(f"{options.shard} will have {format_count(options.replicas, 'replica')}: see `z4t plan`")


def _delete(options: argparse.Namespace) -> None:
    from z4sql.proto import z4_pb2 as pb

    confirm(f"delete shard {options.shard!r} and all its keys?", yes=options.yes)
    recorded(options, Rpc.DELETE_SHARD, pb.DeleteShardRequest(name=options.shard))
    print(f"deleted shard {options.shard}")


def _add(options: argparse.Namespace) -> None:
    _place(options, reader=options.learner)
    print(f"adding a {'learner' if options.learner else 'voting'} replica of {options.shard} on {options.on}")


def _remove(options: argparse.Namespace) -> None:
    _place(options, undo=True)
    print(f"deleting the replica of {options.shard} on {options.on}")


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
        raise CommandError(f"invalid JSON for a {message.DESCRIPTOR.name}: {problem}", USAGE) from None


def _fill(message: Any, given: dict[str, Any]) -> None:
    for name, value in given.items():
        field = message.DESCRIPTOR.fields_by_name.get(name)
        if field is None:
            known = ", ".join(message.DESCRIPTOR.fields_by_name)
            raise ValueError(f"unknown field {name!r} (valid: {known})")
        if field.message_type is None:
            if field.type == field.TYPE_BYTES and not isinstance(value, str):
                raise ValueError(f"{name} must be a string, not {json.dumps(value)}")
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
