"""Tests that ports for test servers are free, unique and outside the ephemeral range."""

import secrets
import socket
import subprocess
import sys

import pytest

from z4sql.cli.dev.local_cluster import PeerPorts, reserve_ports
from z4sql.testing import ports


def test_ports_are_free_distinct_and_not_ephemeral() -> None:
    found = ports.free_ports(50) + ports.free_ports(50)
    assert len(set(found)) == 100
    with socket.socket() as ephemeral:
        ephemeral.bind(("127.0.0.1", 0))
        assigned = ephemeral.getsockname()[1]
    own = ports._read_ephemeral_range()
    assert assigned in own
    assert not set(found) & set(own)
    for port in found:
        with socket.create_server(("127.0.0.1", port)):
            pass


def test_port_in_use_is_not_allocated(monkeypatch: pytest.MonkeyPatch) -> None:
    with socket.create_server(("127.0.0.1", ports.free_ports(1)[0])) as server:
        taken = server.getsockname()[1]
        monkeypatch.setattr(ports, "_choose_candidates", lambda _ephemeral_range: range(taken, taken + 1))
        monkeypatch.setattr(ports, "_reserved", set())
        with pytest.raises(ports.NoFreePort, match=str(taken)):
            ports.free_ports(1)


@pytest.mark.expensive
@pytest.mark.system
def test_port_is_not_allocated_to_two_live_processes(monkeypatch: pytest.MonkeyPatch) -> None:
    """A port that was allocated to one running process is not allocated to another.

    The port must be reserved even before a server binds it, because test runners use several processes.
    """
    # Use a random range, because a live process from another run of this test still holds its ports.
    first = 10_000 + 20 * secrets.randbelow(1_000)
    some = range(first, first + 20)
    program = f"""
from z4sql.cli.dev.local_cluster import PeerPorts, reserve_ports
from z4sql.testing import ports
ports._choose_candidates = lambda _ephemeral: {some}
print(*ports.free_ports(8), flush=True)
input()
"""
    monkeypatch.setattr(ports, "_choose_candidates", lambda _ephemeral_range: some)
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None
        other_ports = {int(word) for word in other.stdout.readline().split()}
        with pytest.raises(ports.NoFreePort):
            ports.free_ports(13)
        assert len(other_ports) == 8 and not other_ports & ports._reserved
        other.communicate("\n")
    assert ports.free_ports(1), "ports must be released when their process exits"


@pytest.mark.expensive
@pytest.mark.system
def test_clusters_that_start_concurrently_get_different_ports() -> None:
    """Two test clusters that start concurrently get different ports.

    Checking whether a port is in use is not enough, because neither cluster has bound its ports yet.
    """
    program = """
from z4sql.cli.dev.local_cluster import free_ports, reserve_ports
own = free_ports(1)
assert not reserve_ports(own)
print(own[0].service, own[0].peer, own[0].sql, own[0].metrics, flush=True)
input()
"""
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as other:
        assert other.stdout is not None
        other_ports = PeerPorts(*map(int, other.stdout.readline().split()))
        assert reserve_ports([other_ports]) == [
            other_ports.service,
            other_ports.peer,
            other_ports.sql,
            other_ports.metrics,
        ]
        other.communicate("\n")
    assert reserve_ports([other_ports]) == []


@pytest.mark.parametrize(
    ("ephemeral", "expected"),
    [
        (range(32_768, 61_000), range(10_000, 32_768)),
        (range(1_024, 40_000), range(40_000, 65_536)),
        (range(1_024, 65_536), range(10_000, 65_536)),
        (range(11_000, 65_000), range(10_000, 65_536)),
    ],
)
def test_ports_are_chosen_below_the_ephemeral_range_or_above_it(ephemeral: range, expected: range) -> None:
    assert ports._choose_candidates(ephemeral) == expected
