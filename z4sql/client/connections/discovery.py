"""Decides which cluster a client belongs to, and which of that cluster's addresses it calls.

An address that a peer advertises may lead somewhere else on the client's machine, for example when the client
connects through an SSH tunnel or a mapped port. The client therefore calls an address only after the expected
cluster has responded there. This module performs no I/O; the connections send the probes.
"""

import math
import os
import threading
import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from z4sql.client.access import is_loopback
from z4sql.client.errors import ClusterMismatch, Unavailable, Z4Error
from z4sql.client.transports.base import AttemptFailed
from z4sql.proto import z4_pb2 as pb

_PROBE_GRACE_S: Final = 1.0
"""How long a search waits for other trusted addresses after the first probe has finished, in seconds."""
_SHORTCUT_TIMEOUT_S: Final = 0.25
"""The timeout of a blocking probe of the leader's advertised address if another peer is already chosen."""
_SLOW_LEADER_TIMEOUT_S: Final = 3.0
"""The same timeout if the other peer still follows the leader that the client has been calling."""
_PROGRESS_S: Final = 1.0
"""How long a confirmed write or a probe of the leader shows that an address works, in seconds."""
_REJECTING_S: Final = 3.0
"""How long a leader may reject calls before the client sends them through a follower instead, in seconds.

This is longer than an election takes.
"""


@dataclass(slots=True, frozen=True)
class ProbeResult:
    """The information that a peer returns when the client probes its address to find the leader."""

    cluster_id: str
    """The ID of the peer's cluster. It is empty if the peer belongs to no cluster."""
    former_cluster_ids: Sequence[str]
    """The IDs of the earlier clusters from which the peer's cluster was restored or recovered."""
    info: pb.ClusterInfo
    """The members and the leader of the cluster.

    The message is empty if the address belongs to another cluster or the caller lacks the `read` role.
    """
    replaced_cluster_ids: Sequence[str] = ()
    """The IDs of the earlier clusters that the peer's cluster has replaced in a recovery."""


class Discovery:
    """The cluster ID and the addresses that a client knows."""

    def __init__(self, endpoints: Sequence[str], cluster_id: str = "") -> None:
        self.pid = os.getpid()
        self.lock = threading.RLock()
        """A lock that is never held during I/O, so it is safe under gevent even if it is not patched."""
        self.endpoints = tuple(dict.fromkeys(endpoints))
        """The addresses that the user gave."""
        self.cluster_id = cluster_id
        """The ID of the client's cluster. It is empty until an endpoint has reported one."""
        self.problem = ""
        """Why the last call of `choose` rejected a peer that responded. Empty if it rejected none."""
        self.mismatch = ""
        """The error message if the endpoints belong to different clusters. Otherwise it is empty."""
        self.failures: dict[str, AttemptFailed] = {}
        """The addresses whose most recent probe failed, with the newest failure last."""
        self.current: str | None = None
        """The address that calls are sent to, or None if a search is needed."""
        self.failed = ""
        """The address at which a call failed most recently, until it responds to a probe again."""
        self.leader = ""
        """The leader's address, as of the most recent search that chose the leader."""
        self.no_leader_message = ""
        """The message with which a peer has rejected a write for lack of a leader, until a write succeeds."""
        self.direct: set[str] = set()
        """The addresses at which a peer has responded that advertises the same address."""
        self._advertised: set[str] = set()
        self._verified: set[str] = set()
        """Addresses at which the client's cluster responded to the most recent probe."""
        self._avoided: set[str] = set()
        """Addresses that respond to probes but reject other calls."""
        self._rejecting = "", 0.0
        """The address that rejected the most recent call, and the `time.monotonic` time at which it
        started to reject calls.
        """
        self._progress = "", -math.inf
        """The address that most recently confirmed a write or its own leadership, and the time of that."""

    @property
    def addresses(self) -> list[str]:
        """Return all addresses to probe."""
        return [*self.endpoints, *self._advertised.difference(self.endpoints)]

    def trusted(self, addresses: Iterable[str]) -> set[str]:
        """Return the `addresses` that the user configured or at which the client's cluster has responded."""
        return {item for item in addresses if item in self.endpoints or item in self._verified}

    def may_be_balanced(self, address: str) -> bool:
        """Return True if each connection to `address` may lead to a different peer."""
        return address in self.endpoints and address not in self.direct

    def on_probe_failed(self, address: str, failure: AttemptFailed) -> None:
        """Record that a probe of `address` failed.

        Unless the user configured the address, searches no longer wait for it until it responds again.
        """
        self._verified.discard(address)
        self.failures.pop(address, None)
        self.failures[address] = failure

    @property
    def search_failure(self) -> str:
        """Return the reason why the most recent search found no peer."""
        failure = self._find_last_failure()
        return self.problem or (failure.message if failure else "")

    def search_error(self, timeout_s: float) -> Z4Error:
        """Return the error for a call that found no usable peer. It repeats any reason that a peer gave."""
        failure = self._find_last_failure()
        if failure is not None and failure.reason and not self.problem:
            return Unavailable(failure.message, reason=failure.reason)
        return self.timeout_error(timeout_s, self.search_failure)

    def _find_last_failure(self) -> AttemptFailed | None:
        with self.lock:
            return next(
                (self.failures[one] for one in reversed(self.failures) if one in self.endpoints), None
            )

    def timeout_error(self, timeout_s: float, cause: str = "") -> Unavailable:
        """Return the error for a call to which no peer responded within `timeout_s`."""
        remedy = "check the endpoints and the TLS settings, and that the peers are running"
        failures = map(self.failures.get, self.endpoints)
        if all(failure and isinstance(failure.cause, ConnectionRefusedError) for failure in failures):
            cause = "connection refused"
            remedy = "check the endpoints, and that the peers are running"
            # A client that has reached its cluster before must not be directed to a new, empty one.
            if not self.cluster_id and all(map(is_loopback, self.endpoints)):
                remedy = "start a local peer with `z4 dev`, or set the endpoints of your cluster"

        peers = ", ".join(sorted(self.endpoints))
        detail = f" ({cause})" if cause else ""
        return Unavailable(f"no response from {peers} within {timeout_s:g} s{detail}: {remedy}")

    def on_call_succeeded(self, address: str, *, is_write: bool) -> None:
        """Record that a call to `address` succeeded, which ends any series of rejected calls."""
        self._rejecting = "", 0.0
        if is_write:  # A peer without a quorum still serves reads.
            self._progress = address, time.monotonic()
            self.no_leader_message = ""

    @property
    def progressing(self) -> str:
        """Return the address that has just confirmed a write or its own leadership, or an empty string."""
        address, confirmed_s = self._progress
        return address if time.monotonic() - confirmed_s < _PROGRESS_S else ""

    def on_call_rejected(self, address: str) -> None:
        """Record that the peer at `address` rejected a call, and avoid the address if necessary.

        An address that the user did not configure is avoided immediately. A configured address of the leader
        is avoided only if the rejections persist, because brief rejections are normal during an election.
        """
        with self.lock:
            rejecting_address, since_s = self._rejecting
            if address != rejecting_address:
                since_s = time.monotonic()
                self._rejecting = address, since_s

            is_persistent = address == self.leader and time.monotonic() - since_s > _REJECTING_S
            if is_persistent or address not in self.endpoints:
                self._avoided.add(address)

    def choose(self, results: Mapping[str, ProbeResult], awaited: Collection[str]) -> str | None:
        """Choose the address to call: the leader's if it is verified, otherwise that of another peer.

        Args:
            results: The responses so far by address, in order of arrival.
            awaited: The addresses whose responses the caller is still willing to wait for.

        Returns:
            The address, or None if there is none or the caller should wait for `awaited`.

        Raises:
            ClusterMismatch: The endpoints belong to more than one cluster.
        """
        self.problem = ""

        # A member of a replaced cluster responds until it finds the new cluster, after each of its restarts.
        replaced: set[str] = set()
        for address, result in results.items():
            if address in self.endpoints:
                replaced.update(result.replaced_cluster_ids)
        results = {address: one for address, one in results.items() if one.cluster_id not in replaced}

        endpoint_results = {
            address: result for address, result in results.items() if address in self.endpoints
        }
        owners = {address: one.cluster_id for address, one in endpoint_results.items() if one.cluster_id}
        if len(set(owners.values())) > 1:
            text = ", ".join(f"{address} to cluster {owners[address]}" for address in sorted(owners))
            raise ClusterMismatch(
                f"the endpoints belong to different clusters ({text}). "
                "Pass the endpoints of one cluster only."
            )

        # The client adopts a cluster only if its own has not responded and no response is awaited.
        members = self._find_members(results)
        if not members:
            if awaited:
                return None
            self._adopt(endpoint_results)
            members = self._find_members(results)

        self._verified = self._verified.difference(results).union(members)
        if not members:
            # A peer without a cluster can still explain why it has none.
            return next(
                (address for address, result in endpoint_results.items() if not result.cluster_id), None
            )
        return self._choose_member(members, awaited)

    def _find_members(self, results: Mapping[str, ProbeResult]) -> dict[str, pb.ClusterInfo]:
        return {
            address: result.info
            for address, result in results.items()
            if result.cluster_id and result.cluster_id == self.cluster_id
        }

    def _adopt(self, endpoint_results: Mapping[str, ProbeResult]) -> None:
        """Set the client's cluster ID from the responses of the configured endpoints.

        An existing ID is replaced only if the new cluster was restored from the old one, or if all endpoints
        have responded. Otherwise, an unrelated cluster may have taken over some of the addresses.
        """
        for address, result in endpoint_results.items():
            if not result.cluster_id:
                continue
            is_restored = self.cluster_id in result.former_cluster_ids
            if not self.cluster_id or is_restored or len(endpoint_results) == len(self.endpoints):
                self.cluster_id = result.cluster_id
                self._advertised.clear()
                self._verified.clear()
            else:
                self.problem = f"{address} now belongs to cluster {result.cluster_id}, not {self.cluster_id}"
            return

    def _choose_member(self, members: Mapping[str, pb.ClusterInfo], awaited: Collection[str]) -> str | None:
        for info in members.values():
            self._advertised.update(item.service_address for item in info.members if item.service_address)

        for address, info in members.items():
            # The leader is recognized by name, because a tunnel may lead to it under another address.
            if info.leader_id and info.leader_id == info.server_id and address not in self._avoided:
                self.leader = address
                self._progress = address, time.monotonic()
                self._avoided.clear()
                return address

        # Wait if no peer knows the leader, or if the leader's own response may still arrive.
        leaders = {info.leader_service_address for info in members.values()} - {""}
        if awaited and (not leaders or not leaders.isdisjoint(awaited)):
            return None

        # Every peer forwards calls to the leader.
        usable = [address for address in members if address not in self._avoided]
        if not usable:
            if awaited:
                return None
            self._avoided.clear()

        # A peer can know the leader and still be too far behind to serve a read.
        rejecting_address, _ = self._rejecting
        return max(
            usable or members, key=lambda one: (bool(members[one].leader_id), one != rejecting_address)
        )


class Search:
    """One search for the leader, or else for another peer of the cluster.

    The caller probes the addresses that `start_all` or `start_next` returns, and passes the outcomes to
    `update`. The search stores its choice in `Discovery.current`, or an error in `Discovery.mismatch`.
    It does not wait for an address that a peer advertised unless the client's cluster has responded there
    before, but it moves to that address if the leader responds there later.
    """

    def __init__(self, discovery: Discovery) -> None:
        self.results: dict[str, ProbeResult] = {}
        """The responses by address, in order of arrival."""
        self.is_decided = False
        """True once callers need not wait any longer."""
        self.choice: str | None = None
        self._grace_end_s = math.inf
        """The `time.monotonic` time after which the search no longer waits for the probes in flight."""
        self._discovery = discovery
        self._started: set[str] = set()
        self._finished: set[str] = set()

    @property
    def wait_s(self) -> float:
        """Return the time after which `update` must be called even if no probe has finished."""
        return math.inf if self.is_decided else max(0.0, self._grace_end_s - time.monotonic())

    def start_all(self) -> list[str]:
        """Return the addresses that have not been probed yet, for a caller that probes concurrently."""
        pending = self._find_pending()
        self._started.update(pending)
        return pending

    def start_next(self, timeout_s: float, remaining_s: float) -> tuple[str, float] | None:
        """Select the most promising address, for a caller that probes one address at a time.

        Args:
            timeout_s: The maximum timeout of a probe.
            remaining_s: The time that is left for the search and its call. No unresponsive address may use
                all of it while there are alternatives.

        Returns:
            The address and the timeout of its probe, or None if the search is over.
        """
        discovery = self._discovery
        pending = self._find_pending()
        leaders = {result.info.leader_service_address for result in self.results.values()}

        if self.choice is not None:
            # Once a peer is chosen, only the leader is worth another probe.
            info = self.results[self.choice].info
            pending = [] if info.leader_id == info.server_id else list(leaders.intersection(pending))
            timeout_s = _SHORTCUT_TIMEOUT_S
            if pending == [discovery.leader] and discovery.leader not in discovery.failures:
                timeout_s = _SLOW_LEADER_TIMEOUT_S
                # Other threads must not use the follower until this probe has failed.
                discovery.current = None
        elif self.results:
            timeout_s = _PROBE_GRACE_S

        if not pending or remaining_s <= 0 or (self.is_decided and discovery.mismatch):
            return None

        # The key lists the drawbacks of an address, starting with the most serious one.
        trusted = discovery.trusted(pending)
        address = min(
            pending,
            key=lambda one: (
                one == discovery.failed and not discovery.may_be_balanced(one),
                one not in trusted,
                one == discovery.failed,
                one not in leaders,
                one in discovery.failures,
            ),
        )
        self._started.add(address)

        if not (self.results or address in trusted or discovery.direct):
            # Behind a load balancer, all advertised addresses may be unreachable, so they share one timeout.
            timeout_s /= len(discovery.addresses)

        # This address shares the remaining time with the trusted ones, and with the call if a peer responded.
        shares = len(trusted | {address})
        if self.results:
            shares += 1
        return address, min(timeout_s, remaining_s / shares)

    def update(self, outcomes: Mapping[str, ProbeResult | AttemptFailed]) -> None:
        """Record the probes that have finished, if any, and choose an address unless it is better to wait."""
        discovery = self._discovery
        with discovery.lock:
            for address, outcome in outcomes.items():
                self._finished.add(address)
                if isinstance(outcome, AttemptFailed):
                    discovery.on_probe_failed(address, outcome)
                    continue
                self.results[address] = outcome
                discovery.failures.pop(address, None)
                if address == discovery.failed:
                    discovery.failed = ""

            # After a mismatch, a slow endpoint must not look like the end of the problem.
            if not discovery.mismatch:
                self._grace_end_s = min(self._grace_end_s, time.monotonic() + _PROBE_GRACE_S)

            awaited = self._find_awaited()
            try:
                choice = discovery.choose(self.results, awaited)
            except ClusterMismatch as error:
                choice = None
                discovery.mismatch = str(error)
            else:
                if awaited and (choice is None or discovery.mismatch):
                    return
                discovery.mismatch = ""
            self.choice = discovery.current = choice
            self.is_decided = True

    def _find_pending(self) -> list[str]:
        with self._discovery.lock:
            return [address for address in self._discovery.addresses if address not in self._started]

    def _find_awaited(self) -> set[str]:
        """Return the addresses whose responses are worth waiting for."""
        discovery = self._discovery
        if self.is_decided:
            return set()
        awaited = discovery.trusted(discovery.addresses) - self._finished
        if time.monotonic() >= self._grace_end_s:
            awaited -= self._started
        if any(result.cluster_id == discovery.cluster_id != "" for result in self.results.values()):
            # A peer that has just failed may hang, so a caller that would block on it does not probe it.
            awaited -= {discovery.failed} - self._started
        return awaited
