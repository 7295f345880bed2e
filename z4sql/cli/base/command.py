"""What the commands of ``z4`` and ``z4t`` share: parser, flags, client, errors and exit codes."""

from __future__ import annotations

import argparse
import json
import os
import re
import sys
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from difflib import get_close_matches
from functools import cache
from pathlib import Path
from queue import Empty, SimpleQueue
from typing import TYPE_CHECKING, Any, BinaryIO, Final, NoReturn

from z4sql.cli.base.terminal import data_stdout
from z4sql.times import format_duration, parse_duration, parse_instant
from z4sql.urls import Redactor
from z4sql.versions import RELEASE

if TYPE_CHECKING:
    from z4sql.client import AsyncClient, Client
    from z4sql.client.connection import Access
    from z4sql.proto import z4_pb2 as pb

OK: Final = 0
FAILED: Final = 1
USAGE: Final = 2
NOT_FOUND: Final = 3
UNAVAILABLE: Final = 4
PRECONDITION: Final = 5
DENIED: Final = 6
INTERRUPTED: Final = 130

DEFAULT_ENDPOINT: Final = "127.0.0.1:6355"
_NO_SERVICE: Final = "is this its service port, does it use TLS (--ca), or ask for a certificate (--cert)?"
_REFUSED_CERTIFICATE: Final = "CERTIFICATE_VERIFY_FAILED: "
"""What gRPC says before the reason, such as ``certificate has expired``."""
_OTHER_NAMES: Final = "Hostname Verification"
"""What it says when a certificate is good, and not for whom it was asked of."""
TASKS: Final = "tasks"
"""The shard that leads the cluster, as `z4t shards` names it."""
STATES: Final = ("scheduled", "leased", "done", "dead", "canceled", "expired")
TIMEOUT_S: Final = 10.0
ANSWER_TIMEOUT_S: Final = 3.0
"""For a peer to say anything at all."""
_PROBE_TIMEOUT_S: Final = 1.0
_PAUSE_S: Final = 0.2
_ELECTION_S: Final = 2.0
"""How long somebody may take to lead in the place of who just ended."""
_CLOCKS_DIFFER: Final = timedelta(seconds=5)
_COUNT_MAX: Final = 10**15
_PORT_MAX: Final = 65_535

Commands = Any
"""What `add_subparsers` returns; argparse keeps the type to itself."""


class CommandError(Exception):
    """Ends a command with one line on stderr and ``code``."""

    def __init__(self, message: str, code: int = FAILED) -> None:
        super().__init__(message)
        self.code = code


def common_flags(*, suppress: bool) -> argparse.ArgumentParser:
    """Flags that may stand before and behind the command; ``suppress``: leave what is not given alone."""

    def default(value: object) -> object:
        return argparse.SUPPRESS if suppress else value

    flags = argparse.ArgumentParser(add_help=False, allow_abbrev=False)
    # `asked` stores what it learns about the endpoints here.
    flags.set_defaults(cluster_id="", silent_endpoints=frozenset())
    group = flags.add_argument_group("connection and output")
    group.add_argument(
        *("-t", "--endpoint"),
        dest="endpoints",
        metavar="HOST:PORT[,...]",
        default=default(None),
        help=f"peers' gRPC service [Z4_ENDPOINT, else {DEFAULT_ENDPOINT}]",
    )
    group.add_argument(
        *("-timeout", "--timeout"),
        dest="timeout_s",
        metavar="TIME",
        type=_seconds,
        default=default(None),
        help="give up after this, for example 30s",
    )
    group.add_argument(
        *("-o", "--output"),
        dest="output",
        choices=("table", "json"),
        default=default("table"),
        help="for people, or stable JSON",
    )
    group.add_argument(
        *("-ns", "--namespace"),
        dest="namespace",
        metavar="NAME",
        default=default(None),
        help="the namespace, where a command takes one",
    )
    for flag, name, meaning in (
        ("--token-file", "token_file", "the token to show [Z4_TOKEN_FILE, or the token in Z4_TOKEN]"),
        ("--ca", "ca_file", "use TLS, and trust this authority [Z4_TLS_CA_FILE]"),
        ("--cert", "certificate_file", "the certificate to show, where peers ask for one"),
        ("--key", "key_file", "its key"),
    ):
        group.add_argument(flag, dest=name, metavar="FILE", default=default(None), help=meaning)
    group.add_argument("-q", dest="queue", metavar="NAME", default=default(None), help=argparse.SUPPRESS)
    return flags


def add_command(
    commands: Commands,
    name: str,
    run: Callable[[argparse.Namespace], int | None] | None,
    explanation: str,
    *,
    example: str = "",
    about: Mapping[str, Any] | None = None,
) -> argparse.ArgumentParser:
    """A command that ``run`` carries out, with the common flags; None: it has commands of its own.

    ``about``: its first argument, in the words of `argparse.ArgumentParser.add_argument`.
    """
    parser: argparse.ArgumentParser = commands.add_parser(
        name,
        help=explanation,
        description=explanation[:1].upper() + explanation[1:] + ".",
        epilog=f"example: {example}" if example else None,
        parents=[common_flags(suppress=True)],
        allow_abbrev=False,
    )
    parser.set_defaults(run=run, parser=parser)
    if about is not None:
        parser.add_argument(**about)
    return parser


def add_range_flags(parser: argparse.ArgumentParser, *, states: bool = True) -> None:
    """``--from``, ``--to`` and ``--state``: tasks by the time they were to be delivered."""
    parser.add_argument(
        "--from",
        dest="deliver_from",
        metavar="TIME",
        type=instant,
        help="deliver_at at or after, for example -2h",
    )
    parser.add_argument("--to", dest="deliver_to", metavar="TIME", type=instant, help="deliver_at before")
    if states:
        parser.add_argument(
            *("-s", "--state"),
            dest="states",
            metavar="STATE[,...]",
            type=_states,
            default=(),
            help=", ".join(STATES),
        )


@contextmanager
def output_file(name: str, not_text: str = "") -> Iterator[BinaryIO]:
    """The file to write to; ``-`` is standard output. ``not_text``: what no terminal can show.

    Under its name there is never half of one. :raises CommandError:
    """
    if name == "-":
        if not_text and sys.stdout.isatty():
            raise CommandError(f"{not_text} is no text for a terminal: name a file, or use a pipe", USAGE)
        yield data_stdout()
        sys.stdout.buffer.flush()
        return
    # What links lead to is replaced, and never the link. A pipe or a device takes it as it comes, and may
    # have no other name than a link of /dev/fd.
    given = Path(name)
    target, is_replaced = given.resolve(), given.is_file() or not given.exists()
    part = target.with_name(f"{target.name}.part") if is_replaced else given
    try:
        with part.open("wb") as file:
            yield file
            file.flush()
            if is_replaced:
                os.fsync(file.fileno())
        if is_replaced:
            part.replace(target)
    except OSError as problem:
        # A write that fails does not say where.
        raise CommandError(f"{problem.filename or name}: {problem.strerror or problem}") from None
    finally:
        if is_replaced:
            part.unlink(missing_ok=True)


def instant(text: str) -> datetime:
    """For argparse. :raises argparse.ArgumentTypeError:"""
    try:
        return parse_instant(text, datetime.now(UTC))
    except ValueError as problem:
        raise argparse.ArgumentTypeError(str(problem)) from None


def duration(text: str) -> timedelta:
    """For argparse. :raises argparse.ArgumentTypeError:"""
    try:
        return parse_duration(text)
    except ValueError as problem:
        raise argparse.ArgumentTypeError(str(problem)) from None


def positive(text: str) -> int:
    """For argparse: a number from 1. :raises argparse.ArgumentTypeError:"""
    if not text.isdecimal() or not 1 <= int(text) <= _COUNT_MAX:
        raise argparse.ArgumentTypeError(f"{text!r} is no number from 1 to {_COUNT_MAX}")
    return int(text)


def endpoints(options: argparse.Namespace) -> list[str]:
    """Where to connect. :raises CommandError: for what is no HOST:PORT."""
    given = options.endpoints or os.environ.get("Z4_ENDPOINT") or DEFAULT_ENDPOINT
    found = [one.strip() for one in given.split(",") if one.strip()]
    for one in found or [given]:
        host, _, port = one.rpartition(":")
        # Of more colons, a URL's or an IPv6 address's, gRPC says only that nobody answers.
        is_one = host.startswith("[") or ":" not in host
        if not host or not is_one or not port.isdecimal() or not 0 < int(port) <= _PORT_MAX:
            raise CommandError(f"-t: {one!r} is not HOST:PORT, for example {DEFAULT_ENDPOINT}", USAGE)
    return found


def answering(options: argparse.Namespace) -> str:
    """The endpoint to administrate the cluster by: the first one to answer that knows a leader.

    Without one any member that answers.

    :raises CommandError: when none does, with what is wrong with each.
    """
    endpoint, info = asked(options)
    if info is not None and info.absence:
        raise CommandError(_why_leaderless(options, info), UNAVAILABLE)
    return endpoint


def leading(options: argparse.Namespace, shard: str = TASKS) -> str:
    """The same for what only a leader can do; one that is being elected is waited for.

    ``shard``: the part of the data that it is to lead.

    :raises CommandError: nobody leads, and who is missing.
    """
    until_s = time.monotonic() + (options.timeout_s or _ELECTION_S)
    while True:
        endpoint, info = asked(options)
        if info is None or (info.leader_address and not _is_leaderless(info, shard)):
            return endpoint
        if time.monotonic() + _PAUSE_S >= until_s:
            raise CommandError(_why_leaderless(options, info, shard), UNAVAILABLE)
        time.sleep(_PAUSE_S)


def _is_leaderless(info: pb.ClusterInfo, shard: str) -> bool:
    return any(one.name == shard and not one.leader_id for one in info.shards)


def asked(options: argparse.Namespace) -> tuple[str, pb.ClusterInfo | None]:
    """Choose an endpoint as `answering` does.

    The first call waits for all endpoints, checks that they belong to one cluster, and stores its ID in
    `options.cluster_id`. Later calls accept only that cluster.

    Returns:
        The endpoint and its view of the cluster. The view is None if the user may not read it.

    Raises:
        CommandError: No endpoint responds, or the endpoints belong to different clusters.
    """
    found, shown = endpoints(options), access(options)
    import grpc

    from z4sql.proto import z4_pb2 as pb

    timeout_s = min(options.timeout_s or ANSWER_TIMEOUT_S, ANSWER_TIMEOUT_S)
    views: dict[str, pb.ClusterInfo | None] = {}
    problems: dict[str, str] = {}
    asked_at = datetime.now(UTC)
    for one, call in ask_each(found, shown, timeout_s):
        if call.code() is grpc.StatusCode.OK:
            info = views[one] = pb.ClusterInfo.FromString(call.result())
            if info.HasField("now") and (problem := clock_problem(asked_at, info.now.ToDatetime(UTC))):
                _report_once(problem)
            if info.leader_address and options.cluster_id and info.cluster_id == options.cluster_id:
                options.silent_endpoints -= {one}
                return one, info
        elif problem := silence(one, call):
            problems[one] = problem
        elif _is_removed(call):
            problems[one] = call.details()
        else:
            views[one] = None
    if not views:
        raise CommandError("; ".join([*_own_certificate_problem(options), *problems.values()]), UNAVAILABLE)
    options.silent_endpoints = frozenset(found).difference(views, problems)
    _pin_cluster(options, views)
    return max(views.items(), key=lambda one: _rank(one[1]))


def _rank(info: pb.ClusterInfo | None) -> tuple[bool, bool, int]:
    """Prefer a peer that knows a leader, then the leader itself, then the peer that knows more members."""
    if info is None:
        return False, False, 0
    return bool(info.leader_address), info.leader_id == info.server_id, len(info.members)


def _pin_cluster(options: argparse.Namespace, views: Mapping[str, pb.ClusterInfo | None]) -> None:
    """Store the ID of the endpoints' cluster in `options`.

    Raises:
        CommandError: The endpoints belong to different clusters, or no longer to the stored one.
    """
    from z4sql.client.discovery import check_one_cluster
    from z4sql.client.errors import ClusterMismatch

    cluster_ids = {one: info.cluster_id for one, info in views.items() if info is not None}
    denied = [one for one, info in views.items() if info is None]
    cluster_ids |= identify_each(denied, access(options), ANSWER_TIMEOUT_S)[0]
    try:
        check_one_cluster(cluster_ids)
    except ClusterMismatch as error:
        raise CommandError(str(error), USAGE) from None
    for one, cluster_id in cluster_ids.items():
        options.cluster_id = options.cluster_id or cluster_id
        if cluster_id not in ("", options.cluster_id):
            raise CommandError(f"{one} now belongs to cluster {cluster_id}, not {options.cluster_id}")


def identify_each(
    addresses: Sequence[str], shown: Access, timeout_s: float
) -> tuple[dict[str, str], dict[str, str]]:
    """Query the cluster ID at all addresses concurrently, without sending the token.

    Returns:
        The cluster ID by address, which is empty for a peer without a cluster, and the reason for each
        address that reported no ID.
    """
    import grpc

    from z4sql.proto import z4_pb2 as pb

    anonymous = replace(shown, token="")
    cluster_ids: dict[str, str] = {}
    problems = {one: f"no answer from {one} in time: is the peer well?" for one in addresses}
    # Release 0.2.0 reports its cluster ID only in the second call.
    for method, response in (("GetClusterId", pb.ClusterId), ("GetClusterInfo", pb.ClusterInfo)):
        calls, addresses = list(ask_each(addresses, anonymous, timeout_s, method)), []
        for one, call in calls:
            if call.code() is grpc.StatusCode.OK:
                cluster_ids[one] = response.FromString(call.result()).cluster_id
                del problems[one]
                continue
            problems[one] = silence(one, call) or f"cannot verify the cluster at {one}: {call.details()}"
            if call.code() is grpc.StatusCode.UNIMPLEMENTED:
                addresses.append(one)
    return cluster_ids, problems


def _own_certificate_problem(options: argparse.Namespace) -> Iterator[str]:
    """Whoever refuses it just hangs up."""
    if options.certificate_file:
        from h2rpc.certificates import problem_of

        if problem := problem_of(Path(options.certificate_file).read_bytes()):
            yield f"--cert {options.certificate_file}: {problem}"


def clock_problem(asked_at: datetime, told: datetime) -> str:
    """What is wrong with this machine's clock, by what the cluster ``told`` since ``asked_at``; or nothing.

    People's "in an hour" is read by it: a pause of an hour may be over before it begins.
    """
    behind, ahead = told - datetime.now(UTC), asked_at - told
    if max(behind, ahead) < _CLOCKS_DIFFER:
        return ""
    differs = f"{format_duration(behind)} behind" if behind > ahead else f"{format_duration(ahead)} ahead of"
    return f"this machine's clock is {differs} the cluster's: so are times that are relative to now"


def _is_removed(call: Any) -> bool:
    """Whether the peer that ended ``call`` is one that its cluster goes on without."""
    from z4sql.rpc.errors import REMOVED, CallError

    return CallError.as_said(call).reason == REMOVED


def ask_each(
    addresses: Sequence[str], shown: Access, timeout_s: float, method: str = "GetClusterInfo"
) -> Iterator[tuple[str, Any]]:
    """Ask all at once who is in the cluster; each address with its call, as they end.

    Once one has answered, the others have little time left: who is paused would be waited for each time.
    """
    import grpc

    ended: SimpleQueue[tuple[str, Any]] = SimpleQueue()
    left_s: float | None = None
    with ExitStack() as stack:
        for one in addresses:
            ask = stack.enter_context(shown.dial_blocking(one)).unary_unary(f"/z4.Admin/{method}")
            call = ask.future(b"", timeout=timeout_s, metadata=shown.metadata(one))
            call.add_done_callback(lambda call, one=one: ended.put((one, call)))
        for _ in addresses:
            try:
                one, call = ended.get(timeout=left_s)
            except Empty:
                return
            if call.code() is grpc.StatusCode.OK:
                left_s = _PROBE_TIMEOUT_S
            yield one, call


def _why_leaderless(options: argparse.Namespace, info: pb.ClusterInfo, shard: str = TASKS) -> str:
    """What is wrong with a cluster that has no leader, by what one of its peers knows."""
    if info.absence:
        return f"{info.server_id} is a member of no cluster now: {info.absence}"
    voters = {one.id for one in info.members if one.voter}
    what = "there is no leader"
    if info.leader_address:
        what = f"the shard {shard!r} has no leader"
        voters = {one for each in info.shards if each.name == shard for one in each.member_ids}
    others = (one for one in info.members if one.id in voters and one.id != info.server_id)
    places = {one.service_address: one.id for one in others if one.service_address}
    cluster_ids, _ = identify_each(list(places), access(options), _PROBE_TIMEOUT_S)
    answered = {one for one, found in cluster_ids.items() if found in ("", info.cluster_id)}
    silent = sorted(f"{places[one]} ({one})" for one in places.keys() - answered)
    emptied = sorted(f"{places[one]} ({one})" for one in answered if not cluster_ids[one])
    verified = [one for one in answered if cluster_ids[one] == info.cluster_id]
    calls = ask_each(verified, access(options), _PROBE_TIMEOUT_S)
    repairing = sorted(f"{places[one]} ({one})" for one, call in calls if _is_repairing(call))
    if info.log_damage:
        repairing += [f"{one.id} ({one.service_address})" for one in info.members if one.id == info.server_id]
    if not silent and not emptied and not repairing:
        return f"{what}, and nothing was done: all members answer; retry, or look at their logs"
    lacking = []
    if silent:
        lacking.append(f"{' and '.join(silent)} {'does' if len(silent) == 1 else 'do'} not answer")
    if emptied:
        lacking.append(f"{' and '.join(emptied)} came up without data")
    if repairing:
        lacking.append(f"{' and '.join(repairing)} cannot vote with a damaged log")
    return (
        f"{what}, and nothing was done: {', '.join(lacking)}, "
        f"and it takes {len(voters) // 2 + 1} of {len(voters)}"
    )


def _is_repairing(call: Any) -> bool:
    """Return True if the peer that `ask_each` queried is waiting for the repair of its log."""
    import grpc

    from z4sql.proto import z4_pb2 as pb

    return call.code() is grpc.StatusCode.OK and bool(pb.ClusterInfo.FromString(call.result()).log_damage)


def reached(options: argparse.Namespace, *, led: bool = False, shard: str = TASKS) -> list[str]:
    """The endpoints, the one of `leading` or `answering` first. :raises CommandError:"""
    first = leading(options, shard) if led else answering(options)
    return [first, *(other for other in endpoints(options) if other != first)]


def silence(address: str, call: Any) -> str:
    """Why no peer answered the ended ``call`` to ``address``; empty when one did, whatever it said."""
    import grpc

    details = call.details() or ""
    match call.code():
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return f"no answer from {address} in time: is the peer well?"
        case grpc.StatusCode.UNIMPLEMENTED:
            return f"no z4 service at {address}: is this its service port?"
        case grpc.StatusCode.UNAVAILABLE if "connect to remote host" in details or "resol" in details:
            return f"cannot reach {address}: is the peer up, and is this its service port?"
        case grpc.StatusCode.UNAVAILABLE if _REFUSED_CERTIFICATE in details:
            from h2rpc.certificates import problem_at

            reason = details.partition(_REFUSED_CERTIFICATE)[2].partition(":")[0]
            reason = problem_at(address) or f"{reason}; --ca names its authority"
            return f"the certificate of {address} is not accepted: {reason}"
        case grpc.StatusCode.UNAVAILABLE if _OTHER_NAMES in details:
            from h2rpc.certificates import names_at

            return (
                f"the certificate of {address} is for other names: {', '.join(names_at(address)) or 'none'}"
            )
        case grpc.StatusCode.UNAVAILABLE if "connect" in details:
            return f"no z4 service at {address}: {_NO_SERVICE}"
        case _:
            return ""


@contextmanager
def connected(options: argparse.Namespace, *, led: bool = False, shard: str = TASKS) -> Iterator[Client]:
    """A client of the cluster; ``led``: for what takes a leader. :raises CommandError: as `reached`."""
    # The client would wait again for the endpoints that have just been silent.
    found = [one for one in reached(options, led=led, shard=shard) if one not in options.silent_endpoints]
    shown = access(options)
    from z4sql.client import Client

    timeout_s = options.timeout_s or TIMEOUT_S
    with Client(found, timeout_s=timeout_s, token=shown.token, tls=shown.tls) as client:
        yield client


def asynchronous(options: argparse.Namespace, endpoints: list[str], timeout_s: float) -> AsyncClient:
    """For commands that do several things at once; ``timeout_s``, unless the user said another."""
    from z4sql.client import AsyncClient

    shown = access(options)
    return AsyncClient(endpoints, timeout_s=options.timeout_s or timeout_s, token=shown.token, tls=shown.tls)


def access(options: argparse.Namespace) -> Access:
    """Token and TLS. :raises CommandError: when a file cannot be read, or a token would go in plain text."""
    from z4sql.client.connection import Access, Tls, TokenFile

    token: str | TokenFile = os.environ.get("Z4_TOKEN", "")
    token_file = options.token_file or ("" if token else os.environ.get("Z4_TOKEN_FILE"))
    authority = options.ca_file or os.environ.get("Z4_TLS_CA_FILE")
    try:
        if token_file:
            token = TokenFile(token_file)
        shown = Access(
            token, Tls(authority, options.certificate_file, options.key_file) if authority else None
        )
        if shown.tls is not None:
            shown.tls.credentials()
        for endpoint in endpoints(options):
            shown.check(endpoint)
    except OSError as problem:
        raise CommandError(f"{problem.filename}: {problem.strerror}", USAGE) from None
    except ValueError as problem:
        raise CommandError(str(problem), USAGE) from None
    return shown


def namespace_of(options: argparse.Namespace, given: str | None = None) -> str:
    """The namespace, from its place or from -ns. :raises CommandError: when neither is given."""
    name = given or options.namespace or options.queue
    if not name:
        raise CommandError("name a namespace, as NAMESPACE or with -ns", USAGE)
    return str(name)


def references(options: argparse.Namespace, given: Sequence[str]) -> tuple[str, list[str]]:
    """Namespace and task ids of ``NAMESPACE ID...``, ``NAMESPACE/ID...``, or ``ID...`` with -ns.

    :raises CommandError: when one is missing, or they are of several namespaces.
    """
    namespace = options.namespace or options.queue
    words = list(given)
    if not namespace and words and "/" not in words[0]:
        namespace = words.pop(0)
    ids = []
    for word in words:
        name, slash, task_id = word.rpartition("/")
        if slash and namespace and name != namespace:
            raise CommandError(
                f"{word!r} is not in namespace {namespace!r}: name tasks of one at a time", USAGE
            )
        if slash:
            namespace = name
        ids.append(task_id)
    if not namespace or not ids or not all(ids):
        raise CommandError("name tasks as NAMESPACE ID, NAMESPACE/ID, or ID with -ns NAMESPACE", USAGE)
    return namespace, ids


def confirm(question: str, *, yes: bool) -> None:
    """Ask, unless ``yes``. :raises CommandError: when the answer is no, or nobody can be asked."""
    if yes:
        return
    if not sys.stdin.isatty():
        raise CommandError(f"{question} Nobody can be asked here: say --yes", USAGE)
    print(f"{question} [y/N] ", end="", file=sys.stderr, flush=True)
    if sys.stdin.readline().strip().lower() not in ("y", "yes"):
        raise CommandError("nothing was done")


def counted(count: int, noun: str) -> str:
    """``1 task``, ``2 tasks``."""
    return f"{count} {noun}" if count == 1 else f"{count} {noun}s"


def print_json(value: object, *, lines: bool = False) -> None:
    """``lines``: one line for each value of a list."""
    indent, separators = (None, (",", ":")) if lines else (2, None)
    print(json.dumps(value, indent=indent, separators=separators, ensure_ascii=False))


def _seconds(text: str) -> float:
    seconds = duration(text).total_seconds()
    if seconds <= 0:
        raise argparse.ArgumentTypeError("must be more than nothing")
    return seconds


def _states(text: str) -> tuple[str, ...]:
    found = tuple(word.strip() for word in text.split(",") if word.strip())
    if not found:
        raise argparse.ArgumentTypeError("names no state; leave it out for all")
    for word in found:
        if word not in STATES:
            raise argparse.ArgumentTypeError(f"{word!r} is none of {', '.join(STATES)}")
    return found


_BAD_COMMAND: Final = re.compile(r"argument COMMAND: invalid choice: '(.*)' \(choose from (.*)\)", re.DOTALL)


class PrintVersion(argparse.Action):
    """``--version``"""

    def __call__(self, parser: argparse.ArgumentParser, *_: object) -> None:
        print(f"{parser.prog} {RELEASE}")
        parser.exit()


class Parser(argparse.ArgumentParser):
    """`argparse`, but for its errors; and ``--from -2h`` is a value, as no flag begins with a number."""

    def __init__(self, *arguments: object, **named: object) -> None:
        super().__init__(*arguments, **named)  # type: ignore[arg-type]  # passed on as they came
        self._negative_number_matcher = re.compile(r"-\d")

    def error(self, message: str) -> NoReturn:
        """One line and exit code 2; behind the help when no command was named."""
        bad_command = _BAD_COMMAND.match(message)
        if message.endswith("are required: COMMAND"):
            self.print_help(sys.stderr)
            message = "name a command"
        elif bad_command is not None:
            message = _unknown("command", bad_command[1], bad_command[2].replace("'", "").split(", "))
        message = message.removeprefix("argument ").replace("expected one argument", "needs a value")
        self.exit(2, f"{self.prog}: {' '.join(message.split())}; see {self.prog} --help\n")

    def refuse_rest(self, words: Sequence[str]) -> NoReturn:
        """Name the first of ``words``, which no argument took, and what it may have meant."""
        flag = next((word for word in words if word.startswith("-")), None)
        if flag is None:
            self.error(f"one word too many: {words[0]!r}")
        flag = flag.partition("=")[0]
        if flag in self._option_string_actions:
            self.error(f"{flag!r} belongs behind the command")
        self.error(_unknown("flag", flag, list(self._option_string_actions)))


def _unknown(kind: str, given: str, known: Sequence[str]) -> str:
    near = get_close_matches(given, known, n=1)
    return f"{given!r} is no {kind}" + (f", did you mean {near[0]!r}" if near else "")


_NO_LEADER: Final = ("peer has no leader", "leader not found")
"""INTERNAL, as the first generation said it."""


def redact_stderr(arguments: Sequence[str] | None) -> AbstractContextManager[None]:
    """Keep the credentials of URLs in the command line and in ``Z4_*`` variables out of standard error."""
    variables = [value for name, value in os.environ.items() if name.startswith("Z4_")]
    return Redactor([*(sys.argv if arguments is None else arguments), *variables]).filter_stderr()


def report(message: str) -> None:
    """One line, whatever the message holds."""
    print(f"z4t: {' '.join(message.split())}", file=sys.stderr)


_report_once = cache(report)


def failed(error: Exception) -> int:
    """Report ``error``; the exit code."""
    if isinstance(error, CommandError):
        report(str(error))
        return error.code
    if isinstance(error, OSError):
        report(f"{error.filename}: {error.strerror}" if error.filename else str(error.strerror or error))
        return FAILED
    import grpc

    if isinstance(error, grpc.RpcError):
        return _rpc_failed(error)
    from z4sql.client import Z4Error

    if isinstance(error, Z4Error):
        report(str(error))
        return code_of(error)
    report(f"{type(error).__name__}: {error}")
    return FAILED


def code_of(error: Exception) -> int:
    """The exit code for an error of the client."""
    from z4sql.client import (
        AccessDenied,
        ClusterMismatch,
        Conflict,
        InvalidTask,
        NotFound,
        OutcomeUnknown,
        Overloaded,
        PreconditionFailed,
        Unavailable,
        Unfinished,
    )

    match error:
        case InvalidTask() | ClusterMismatch():
            return USAGE
        case NotFound():
            return NOT_FOUND
        case Unavailable() | Overloaded() | OutcomeUnknown() | Unfinished():
            return UNAVAILABLE
        case AccessDenied():
            return DENIED
        case PreconditionFailed() | Conflict():
            return PRECONDITION
        case _:
            return FAILED


def _rpc_failed(error: Any) -> int:
    """Of calls that are made without the client: those about members."""
    import grpc

    from z4sql.rpc.errors import CallError

    code: grpc.StatusCode = error.code()  # grpc's errors of calls are calls
    details: str = error.details() or code.name
    if "Deadline Exceeded" in details:  # as gRPC says it, of a call or amid a stream
        details = "no answer in time: is the peer well? -timeout waits longer"
    if code is grpc.StatusCode.UNIMPLEMENTED:
        details = "this peer does not know the call: `z4t status` shows whether an earlier release leads"
    elif "connect to remote host" in details:
        details = f"the peer cannot be reached: is it up, and is this its service port? ({details})"
    elif "failed to connect" in details:
        details = f"no z4 service there: {_NO_SERVICE} ({details})"
    elif code is grpc.StatusCode.UNAVAILABLE and CallError.as_said(error).is_lost:
        details = f"the peer, or the network, broke off amid the call: retry ({details})"
    report(details)
    match code:
        case grpc.StatusCode.INVALID_ARGUMENT:
            return USAGE
        case grpc.StatusCode.NOT_FOUND:
            return NOT_FOUND
        case grpc.StatusCode.UNAUTHENTICATED | grpc.StatusCode.PERMISSION_DENIED:
            return DENIED
        case grpc.StatusCode.UNAVAILABLE | grpc.StatusCode.DEADLINE_EXCEEDED | grpc.StatusCode.UNIMPLEMENTED:
            return UNAVAILABLE
        case _:
            return UNAVAILABLE if details.endswith(_NO_LEADER) else FAILED
