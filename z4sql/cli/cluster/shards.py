"""``z4t shard``, ``replica`` and ``bus``: manage key-value shards hosted on a subset of peers."""

from __future__ import annotations

import argparse
import json
import secrets
import sys
import time
from typing import TYPE_CHECKING, Any, Final

from z4sql.cli.base.connection import call_admin
from z4sql.cli.base.errors import NOT_FOUND, UNAVAILABLE, USAGE, CommandError
from z4sql.cli.base.output import confirm, print_json, print_table
from z4sql.cli.base.parser import (
    Commands,
    add_command,
    add_group,
    add_linearizable_flag,
    parse_count_argument,
)
from z4sql.cli.cluster.placement import fetch_plan, submit_placement_change
from z4sql.proto.rpcs import Rpc
from z4sql.times import format_count

if TYPE_CHECKING:
    from google.protobuf.message import Message

    from z4sql.proto import z4_pb2 as pb

_PLACEMENT_TIMEOUT_S: Final = 30.0
_POLL_S: Final = 0.1
_PROPAGATION_S: Final = 2.0
"""How long to wait for all peers to learn where a shard's replicas are, in seconds."""
_ANY: Final = "any"


def add(commands: Commands) -> None:
    """Register ``shard``, ``replica`` and ``bus`` with their subcommands."""
    _add_shard_commands(commands)
    _add_replica_commands(commands)
    _add_bus_commands(commands)


def _add_shard_commands(commands: Commands) -> None:
    verbs = add_group(commands, "shard", "list shards, and manage key-value shards", example="z4t shard list")
    list_parser = add_command(
        verbs,
        "list",
        _list,
        "list the shards with their leaders and replicas",
        example="z4t shard list",
    )
    list_parser.set_defaults(shard="")

    get_parser = add_command(
        verbs, "get", _list, "show the leader and replicas of a shard", example="z4t shard get sessions"
    )
    get_parser.add_argument("shard", metavar="NAME", help="name of the shard")

    create_parser = add_command(
        verbs,
        "create",
        _create,
        "create a key-value shard and wait for its replicas",
        example="z4t shard create sessions --replicas 3 --spread zone",
    )
    create_parser.add_argument("shard", metavar="NAME", help="name of the shard")
    create_parser.add_argument(
        "--replicas",
        type=parse_count_argument,
        default=3,
        metavar="N",
        help="number of replicas (default: 3)",
    )

    set_parser = add_command(
        verbs,
        "set",
        _set,
        "change the number or placement of a shard's replicas",
        example="z4t shard set sessions --replicas 5",
    )
    set_parser.add_argument("shard", metavar="NAME", help="name of the shard")
    set_parser.add_argument(
        "--replicas", type=parse_count_argument, required=True, metavar="N", help="number of replicas"
    )

    for parser, spread, tags in ((create_parser, "zone", "any"), (set_parser, "unchanged", "unchanged")):
        parser.add_argument(
            "--spread",
            default="",
            metavar="TAG",
            help=f"peer tag whose value should differ between replicas (default: {spread})",
        )
        parser.add_argument(
            "--on",
            type=_parse_tags,
            action="extend",
            default=[],
            metavar="TAG,...|any",
            help=f"tags that a peer must have to host a replica, or 'any' (default: {tags})",
        )

    delete_parser = add_command(
        verbs,
        "delete",
        _delete,
        "delete a key-value shard and all its keys",
        example="z4t shard delete sessions --yes",
    )
    delete_parser.add_argument("shard", metavar="NAME", help="name of the shard")
    delete_parser.add_argument("--yes", action="store_true", help="skip the confirmation prompt")


def _add_replica_commands(commands: Commands) -> None:
    verbs = add_group(
        commands,
        "replica",
        "add or delete a replica of a key-value shard",
        example="z4t replica add sessions --on peer4",
    )
    for name, run, explanation in (
        ("add", _add_replica, "add a replica of a shard on a peer"),
        ("delete", _delete_replica, "delete a replica that `z4t replica add` created"),
    ):
        replica_parser = add_command(
            verbs, name, run, explanation, example=f"z4t replica {name} sessions --on peer4"
        )
        replica_parser.add_argument("shard", metavar="SHARD", help="name of the shard")
        replica_parser.add_argument("--on", required=True, metavar="PEER", help="ID of the peer")
    verbs.choices["add"].add_argument("--learner", action="store_true", help="add a non-voting replica")


def _add_bus_commands(commands: Commands) -> None:
    verbs = add_group(
        commands,
        "bus",
        "send raw commands and queries to a key-value shard",
        example="""z4t bus query sessions '{"get": {"key": "a"}}'""",
    )

    propose_parser = add_command(
        verbs,
        "propose",
        _propose,
        "commit a command through Raft and print its result",
        example="""z4t bus propose sessions '{"set": {"key": "a", "value": "1"}}'""",
    )
    propose_parser.add_argument("shard", metavar="SHARD", help="name of the shard")
    propose_parser.add_argument(
        "command_text",
        metavar="COMMAND",
        help="JSON object with one of: set, delete, batch, lease, end_lease",
    )

    query_parser = add_command(
        verbs,
        "query",
        _query,
        "run a read-only query and print its result",
        example="""z4t bus query sessions '{"get": {"key": "a"}}'""",
    )
    query_parser.add_argument("shard", metavar="SHARD", help="name of the shard")
    query_parser.add_argument("question", metavar="QUERY", help="JSON object with one of: get, scan")
    add_linearizable_flag(query_parser)


def _list(options: argparse.Namespace) -> None:
    """Print all shards, or only `options.shard` if it is set.

    Raises:
        CommandError: The peer has no shard information yet, or the shard does not exist.
    """
    from z4sql.proto import z4_pb2 as pb

    info = call_admin(options, Rpc.GET_CLUSTER_INFO, pb.GetClusterInfoRequest(), pb.ClusterInfo)
    if not info.shards:
        raise CommandError(
            f"{info.server_id} has no shard information yet because it has only just joined. "
            "Use -t to query another peer",
            UNAVAILABLE,
        )

    shards = [shard for shard in info.shards if options.shard in ("", shard.name)]
    if not shards:
        raise CommandError(f"unknown shard {options.shard!r}; see `z4t shard list`", NOT_FOUND)

    if options.output == "json":
        for shard in shards:
            print_json(_shard_json(shard), lines=True)
        return

    _print_shards(shards)
    leaderless = [shard.name for shard in shards if not shard.leader_id]
    if not info.leader_id:
        print(f"{info.server_id} has no contact with a leader, so this list may be stale", file=sys.stderr)
    elif leaderless:
        print(f"no leader for {' and '.join(leaderless)}: showing the last known replicas", file=sys.stderr)


def _shard_json(shard: pb.Shard) -> dict[str, object]:
    fields: dict[str, object] = {
        "name": shard.name,
        "leader": shard.leader_id or None,
        "members": list(shard.member_ids),
        "learners": list(shard.learner_ids),
        "applied_index": shard.applied_index,
    }
    if shard.replicas:
        fields["replicas"] = shard.replicas
    return fields


def _print_shards(shards: list[pb.Shard]) -> None:
    """Print a table of `shards`, which has a column for learners only if a shard has one."""
    has_learners = any(shard.learner_ids for shard in shards)
    titles = ["SHARD", "LEADER", "APPLIED", "MEMBERS"]
    if has_learners:
        titles.append("LEARNERS")

    rows: list[list[str]] = []
    for shard in shards:
        applied_index = str(shard.applied_index or "-")
        row = [shard.name, shard.leader_id or "none", applied_index, " ".join(shard.member_ids)]
        if has_learners:
            row.append(" ".join(shard.learner_ids))
        rows.append(row)
    print_table(titles, rows)


def _create(options: argparse.Namespace) -> None:
    submit_placement_change(options, Rpc.CREATE_SHARD, _build_shard_request(options))
    shard = _wait_for_replicas(options)
    if shard is None:
        print(f"shard {options.shard} is not ready yet: see `z4t plan`", file=sys.stderr)
        return

    print(f"{options.shard} has replicas on {' '.join(shard.member_ids)}")
    if len(shard.member_ids) < options.replicas:
        print(
            f"{len(shard.member_ids)} of {options.replicas} replicas placed: no other peer is eligible",
            file=sys.stderr,
        )


def _parse_tags(text: str) -> tuple[str, ...]:
    return tuple(tag.strip() for tag in text.split(",") if tag.strip())


def _build_shard_request(options: argparse.Namespace, *, change: bool = False) -> pb.CreateShardRequest:
    from z4sql.proto import z4_pb2 as pb

    is_any = options.on == [_ANY]
    return pb.CreateShardRequest(
        name=options.shard,
        replicas=options.replicas,
        spread=options.spread,
        tags=() if is_any else options.on,
        any_tags=is_any,
        change=change,
    )


def _wait_for_replicas(options: argparse.Namespace) -> pb.Shard | None:
    """Wait until the shard has the requested replicas, or as many as possible, and return it.

    Return None if the wait times out.
    """
    from z4sql.proto import z4_pb2 as pb

    now_s = time.monotonic()
    deadline_s = now_s + _PLACEMENT_TIMEOUT_S
    stable_since_s = now_s
    while now_s < deadline_s:
        info = call_admin(options, Rpc.GET_CLUSTER_INFO, pb.GetClusterInfoRequest(), pb.ClusterInfo)
        shard = next((each for each in info.shards if each.name == options.shard and each.leader_id), None)

        if shard is None or fetch_plan(options).steps:
            # The shard has no leader yet, or replicas are still being placed.
            stable_since_s = now_s
        elif len(shard.member_ids) >= options.replicas:
            return shard
        elif now_s - stable_since_s > _PROPAGATION_S:
            # No more replicas are planned, and the peer has had time to learn of the existing ones.
            return shard

        time.sleep(_POLL_S)
        now_s = time.monotonic()
    return None


def _set(options: argparse.Namespace) -> None:
    submit_placement_change(options, Rpc.CREATE_SHARD, _build_shard_request(options, change=True))
    print(f"{options.shard} will have {format_count(options.replicas, 'replica')}: see `z4t plan`")


def _delete(options: argparse.Namespace) -> None:
    from z4sql.proto import z4_pb2 as pb

    confirm(f"delete shard {options.shard!r} and all its keys?", yes=options.yes)
    submit_placement_change(options, Rpc.DELETE_SHARD, pb.DeleteShardRequest(name=options.shard))
    print(f"deleted shard {options.shard}")


def _add_replica(options: argparse.Namespace) -> None:
    _place_replica(options, reader=options.learner)
    kind = "learner" if options.learner else "voting"
    print(f"adding a {kind} replica of {options.shard} on {options.on}")


def _delete_replica(options: argparse.Namespace) -> None:
    _place_replica(options, undo=True)
    print(f"deleting the replica of {options.shard} on {options.on}")


def _place_replica(options: argparse.Namespace, **fields: bool) -> None:
    from z4sql.proto import z4_pb2 as pb

    request = pb.PlaceReplicaRequest(shard=options.shard, member_id=options.on, **fields)
    submit_placement_change(options, Rpc.PLACE_REPLICA, request)


def _propose(options: argparse.Namespace) -> None:
    from raftcore.kv._pb import kv_pb2 as kv

    command = kv.Command()
    _parse_json(command, options.command_text)
    is_lease_command = command.HasField("lease") or command.HasField("end_lease")
    if not command.request_id and not is_lease_command:
        command.request_id = secrets.token_hex(8).encode()

    response = _call(options, Rpc.PROPOSE_TO_SHARD, command)
    result = kv.WriteResult.FromString(response)
    # `_message_json` omits fields with default values, but "done" is printed even if it is false.
    print_json({"done": result.done} | _message_json(result), lines=True)


def _query(options: argparse.Namespace) -> None:
    from raftcore.kv._pb import kv_pb2 as kv

    query = kv.Request()
    _parse_json(query, options.question)

    response = _call(options, Rpc.QUERY_SHARD, query, stale=not options.linearizable)
    items = kv.Items.FromString(response)
    print_json(_message_json(items), lines=True)


def _call(options: argparse.Namespace, rpc: Rpc, request: Message, *, stale: bool = False) -> bytes:
    from z4sql.proto import z4_pb2 as pb

    call = pb.ShardRequest(shard=options.shard, data=request.SerializeToString(), stale=stale)
    return call_admin(options, rpc, call, pb.ShardResponse).data


def _parse_json(message: Message, text: str) -> None:
    """Parse the JSON `text` into a protobuf message. Bytes fields are given as plain strings.

    Raises:
        CommandError: If `text` is not valid JSON for this message type.
    """
    try:
        _fill(message, json.loads(text))
    except (ValueError, TypeError, AttributeError) as problem:
        raise CommandError(f"invalid JSON for a {message.DESCRIPTOR.name}: {problem}", USAGE) from None


def _fill(message: Any, values: dict[str, Any]) -> None:
    """Set the fields of a protobuf message, including nested messages, from a JSON object."""
    for name, value in values.items():
        field = message.DESCRIPTOR.fields_by_name.get(name)
        if field is None:
            known = ", ".join(message.DESCRIPTOR.fields_by_name)
            raise ValueError(f"unknown field {name!r} (valid: {known})")

        if field.type == field.TYPE_BYTES:
            if not isinstance(value, str):
                raise ValueError(f"{name} must be a string, not {json.dumps(value)}")
            setattr(message, name, value.encode())
        elif field.message_type is None:
            setattr(message, name, value)
        elif isinstance(value, list):
            for item in value:
                _fill(getattr(message, name).add(), item)
        else:
            # The nested message must count as present even if `value` is empty.
            getattr(message, name).SetInParent()
            _fill(getattr(message, name), value)


def _message_json(message: Message) -> dict[str, object]:
    """Convert the populated fields of a protobuf message to a dictionary, decoding bytes as UTF-8."""

    def convert(value: Any) -> object:
        if isinstance(value, bytes):
            return value.decode(errors="replace")
        if isinstance(value, bool | int | str):
            return value
        if hasattr(value, "DESCRIPTOR"):
            return _message_json(value)
        return [convert(item) for item in value]

    return {field.name: convert(value) for field, value in message.ListFields()}
