"""An interpreter for golden scripts, which send commands to Raft cores and record their output.

A script consists of blocks. Each block has a command, a ``----`` line, and the expected output up to the next
empty line. A line that starts with ``#`` is a comment::

    add-nodes 3
    ----
    ok

Clocks advance only when a command moves them. Most commands take a node ID as their first argument:

- ``configure FIELD=..`` and ``add-nodes N`` set up the cluster.
- ``add-node ID voters=.. [learners=..] [terms=..] [term=..]`` adds one node. ``terms`` lists the terms of the
  entries after the membership entry.
- ``campaign`` fires the election timer. ``elect`` also runs the election and prints only the result.
- ``tick`` advances by one heartbeat interval. ``elapse us=..`` advances the clock without firing timers.
- ``unreachable PEER``, ``propose DATA..``, ``read`` and ``transfer to=..`` call the core.
- ``change-membership add-learner=NAME|promote=ID|remove=ID [based-on=..]`` proposes a change.
- ``ready`` processes the node's pending output.
- ``deliver-msgs`` and ``drop-msgs [from=..] [type=..]`` deliver or drop the messages sent to the node.
- ``stabilize [ID..]`` processes output and delivers messages until these nodes are idle.
- ``slow-disk on|off`` controls whether writes wait for ``sync [writes=..]``, which syncs the oldest first.
- ``compact first=..`` compacts the log.
- ``crash [keep=..]`` stops the node, preserving ``keep`` unsynced writes. ``restart`` starts it again.
- ``status``, ``log``, ``membership``, ``show`` and ``in-flight`` print the current state.
"""

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, replace
from pathlib import Path

from raftcore.core.errors import InvariantViolation, RaftError
from raftcore.core.messages import Message
from raftcore.core.types import (
    AddLearner,
    ConfigChange,
    Demote,
    Entry,
    Index,
    Instant,
    NodeId,
    Promote,
    Remove,
)
from tests.raftcore.core.cluster import (
    CoreGroup,
    Node,
    config_entry,
    entries_of,
    membership_of,
    recovered_of,
)
from tests.raftcore.golden.printing import (
    entry_text,
    membership_text,
    message_text,
    progress_text,
    ready_lines,
)


@dataclass(frozen=True)
class Block:
    """A script command with its expected output. ``remark`` holds the comment lines above it."""

    remark: tuple[str, ...]
    command: str
    expected: str


def parse(text: str) -> list[Block]:
    blocks: list[Block] = []
    remark: list[str] = []
    lines = deque(text.splitlines())
    while lines:
        line = lines.popleft()
        if not line.strip() or line.startswith("#"):
            remark.append(line)
            continue
        assert lines and lines.popleft() == "----", f"a line ---- follows the command {line!r}"
        output = []
        while lines and lines[0].strip():
            output.append(lines.popleft())
        if lines:
            lines.popleft()
        blocks.append(Block(tuple(remark), line, "\n".join(output)))
        remark = []
    return blocks


def run(path: Path) -> str:
    """Run the script at ``path``, and return its text with the actual output of each command."""
    interaction = Interaction()
    parts = []
    for block in parse(path.read_text()):
        output = interaction.do(block.command)
        parts.append("\n".join([*block.remark, block.command, "----", output, ""]))
    return "\n".join(parts)


class Interaction(CoreGroup):
    """A cluster that executes script commands and collects the output of each."""

    def __init__(self) -> None:
        super().__init__()
        self._lines: list[str] = []

    def send(self, messages: Iterable[Message]) -> None:
        """Queue the messages until the script delivers or drops them."""
        self.network.extend(messages)

    def note(self, node: Node, text: str) -> None:
        self._lines.append(f"  {node.core.state.node}: {text}")

    def do(self, line: str) -> str:
        """Execute one script command and return its output."""
        self._lines = []
        name, *words = line.split()
        named = dict(word.split("=", 1) for word in words if "=" in word)
        plain = [word for word in words if "=" not in word]
        command: Callable[[list[str], dict[str, str]], None] = getattr(self, "_" + name.replace("-", "_"))
        try:
            command(plain, named)
        except (RaftError, InvariantViolation) as error:
            self._lines.append(f"{type(error).__name__}: {error}")
        return "\n".join(self._lines) or "ok"

    # Setup

    def _configure(self, plain: list[str], named: dict[str, str]) -> None:
        self.config = replace(self.config, **{name: int(value) for name, value in named.items()})  # type: ignore[arg-type]  # bool is an int

    def _add_nodes(self, plain: list[str], named: dict[str, str]) -> None:
        ids = ",".join(str(id) for id in range(1, int(plain[0]) + 1))
        for id in ids.split(","):
            self._add_node([id], {"voters": ids})

    def _add_node(self, plain: list[str], named: dict[str, str]) -> None:
        terms = [int(term) for term in named.get("terms", "").split(",") if term]
        voters = [int(id) for id in named.get("voters", "").split(",") if id]
        learners = [int(id) for id in named.get("learners", "").split(",") if id]
        entries: list[Entry] = []
        if voters:
            entries = [config_entry(1, 1, membership_of(*voters, learners=learners)), *entries_of(2, *terms)]
        term = int(named.get("term", entries[-1].term if entries else 0))
        recovered = recovered_of(
            int(plain[0]), term=term, commit=int(named.get("commit", min(1, len(entries)))), entries=entries
        )
        self.start(recovered)

    # Time and requests

    def _campaign(self, plain: list[str], named: dict[str, str]) -> None:
        node = self._node(plain)
        node.now = max(node.now, node.core.deadline())
        self._fire(node)

    def _elect(self, plain: list[str], named: dict[str, str]) -> None:
        self._campaign(plain, {})
        self._stabilize([], {})
        self._lines.clear()
        self._show([], {})

    def _tick(self, plain: list[str], named: dict[str, str]) -> None:
        for id in plain:
            node = self._node([id])
            node.now += self.config.heartbeat_interval_us
            self._fire(node)

    def _unreachable(self, plain: list[str], named: dict[str, str]) -> None:
        self._node(plain).core.unreachable(NodeId(int(plain[1])))

    def _elapse(self, plain: list[str], named: dict[str, str]) -> None:
        for id in plain:
            node = self._node([id])
            node.now += int(named["us"])
            node.core.observe(Instant(node.now))

    def _fire(self, node: Node) -> None:
        node.core.observe(Instant(node.now))
        node.core.expire()
        self._run_iteration(node)

    def _propose(self, plain: list[str], named: dict[str, str]) -> None:
        node = self._node(plain)
        for data in plain[1:]:
            node.core.propose(data.encode())
        self._run_iteration(node)

    def _read(self, plain: list[str], named: dict[str, str]) -> None:
        node = self._node(plain)
        self._lines.append(f"read {node.core.read() & 0xFFFF}")
        self._run_iteration(node)

    def _transfer(self, plain: list[str], named: dict[str, str]) -> None:
        node = self._node(plain)
        node.core.transfer_leadership(NodeId(int(named["to"])))
        self._run_iteration(node)

    def _change_membership(self, plain: list[str], named: dict[str, str]) -> None:
        node = self._node(plain)
        change: ConfigChange
        if "add-learner" in named:
            change = AddLearner(named["add-learner"], f"{named['add-learner']}:7000")
        elif "promote" in named:
            change = Promote(NodeId(int(named["promote"])))
        elif "demote" in named:
            change = Demote(NodeId(int(named["demote"])))
        else:
            change = Remove(NodeId(int(named["remove"])))
        based_on = Index(int(named.get("based-on", node.core.state.membership_index)))
        node.core.change_membership(change, based_on)
        self._run_iteration(node)

    # Messages

    def _deliver_msgs(self, plain: list[str], named: dict[str, str]) -> None:
        for id in plain:
            self._deliver(int(id), self._take(int(id), named))

    def _drop_msgs(self, plain: list[str], named: dict[str, str]) -> None:
        for id in plain:
            for message in self._take(int(id), named):
                self._lines.append(f"dropped: {message_text(message)}")

    def _in_flight(self, plain: list[str], named: dict[str, str]) -> None:
        self._lines += [message_text(message) for message in self.network] or ["none"]

    def _ready(self, plain: list[str], named: dict[str, str]) -> None:
        self._run_iteration(self._node(plain))

    def _stabilize(self, plain: list[str], named: dict[str, str]) -> None:
        ids = [int(id) for id in plain] or [id for id, node in self.nodes.items() if node.is_up]
        for _ in range(1_000):
            busy = False
            for id in ids:
                inbox = [m for m in self.network if m.dst == id and m.src in ids]
                if inbox:
                    self.network = deque(message for message in self.network if message not in inbox)
                    self._deliver(id, inbox)
                busy |= bool(inbox) or self._run_iteration(self.nodes[id])
            if not busy:
                return
        raise AssertionError("the nodes do not settle")

    def _take(self, id: int, named: dict[str, str]) -> list[Message]:
        sources = named.get("from", "").split(",") if "from" in named else None
        taken = [
            message
            for message in self.network
            if message.dst == id
            and (sources is None or str(message.src) in sources)
            and named.get("type", type(message).__name__) == type(message).__name__
        ]
        self.network = deque(message for message in self.network if message not in taken)
        return taken

    def _deliver(self, id: int, messages: list[Message]) -> None:
        node = self.nodes[id]
        node.core.observe(Instant(node.now))
        for message in messages:
            self._lines.append(message_text(message))
            node.core.step(message)
        self._run_iteration(node)

    # Processing a node's output

    def _run_iteration(self, node: Node) -> bool:
        """Process all pending output of the node's Raft core, and return True if there was any."""
        busy = False
        while node.is_up and (ready := node.core.ready()) is not None:
            busy = True
            self._lines += [f"  {node.core.state.node}: {line}" for line in ready_lines(ready)]
            self.process_ready(node, ready)
        return busy

    # Disks, crashes

    def _slow_disk(self, plain: list[str], named: dict[str, str]) -> None:
        self._node(plain).is_slow = plain[1] == "on"

    def _sync(self, plain: list[str], named: dict[str, str]) -> None:
        node = self._node(plain)
        self.sync(node, int(named.get("writes", 1_000)))
        self._run_iteration(node)

    def _compact(self, plain: list[str], named: dict[str, str]) -> None:
        self.compact(int(plain[0]), int(named["first"]))

    def _crash(self, plain: list[str], named: dict[str, str]) -> None:
        node = self._node(plain)
        node.is_up = False
        node.store.crash(node.store.synced_count + min(int(named.get("keep", 0)), len(node.unsynced)))
        node.unsynced.clear()

    def _restart(self, plain: list[str], named: dict[str, str]) -> None:
        self._run_iteration(self.restart(int(plain[0])))

    # Inspection

    def _status(self, plain: list[str], named: dict[str, str]) -> None:
        for peer, progress in self._node(plain).core.state.progress.items():
            self._lines.append(progress_text(peer, progress))

    def _log(self, plain: list[str], named: dict[str, str]) -> None:
        node = self._node(plain)
        self._lines.append(f"first={node.core.state.first_index} last={node.core.state.last_index}")
        self._lines += [entry_text(entry) for entry in node.log.entries]

    def _membership(self, plain: list[str], named: dict[str, str]) -> None:
        core = self._node(plain).core
        self._lines.append(f"{membership_text(core.state.membership)} since {core.state.membership_index}")

    def _show(self, plain: list[str], named: dict[str, str]) -> None:
        for id, node in self.nodes.items():
            raft = node.core.state
            if not node.is_up:
                self._lines.append(f"{id}: down")
                continue
            self._lines.append(
                f"{id}: {raft.role.name} term={raft.term} vote={raft.vote} leader={raft.leader} "
                f"commit={raft.commit} applied={raft.applied} last={raft.last_index} durable={raft.durable}"
            )

    def _node(self, plain: list[str]) -> Node:
        return self.nodes[int(plain[0])]
