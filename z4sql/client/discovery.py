"""Decides which cluster a client belongs to, and which of that cluster's addresses it calls.

An address that a peer advertises may lead somewhere else on the client's machine, for example when the client
connects through an SSH tunnel or a mapped port. The client therefore calls an address only after the expected
cluster has responded there. This module performs no I/O; the connections send the probes.
"""

from __future__ import annotations

import time
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from z4sql.client.errors import ClusterMismatch, Unavailable, Z4Error
from z4sql.proto import z4_pb2 as pb

_REJECTING_S: Final = 3.0
"""How long a leader may reject calls before the client sends them through a follower instead, in seconds.

This is longer than an election takes.
"""


@dataclass(slots=True, frozen=True)
class ProbeResult:
    """The information that a peer returns when the client probes its address to find the leader."""

    cluster_id: str
    """The ID of the peer's cluster.

    It is empty if the peer belongs to no cluster, or if the peer runs release 0.2.0 and rejected the caller.
    """
    former_cluster_ids: Sequence[str]
    """The IDs of the earlier clusters from which the peer's cluster was restored or recovered."""
    info: pb.ClusterInfo
    """The members and the leader of the cluster.

    The message is empty if the address belongs to another cluster or the caller lacks the `read` role.
    """


def check_one_cluster(cluster_ids: Mapping[str, str]) -> None:
    """Check that endpoints belong to one cluster.

    Args:
        cluster_ids: The cluster ID by endpoint. Empty IDs are ignored.

    Raises:
        ClusterMismatch: The endpoints belong to more than one cluster.
    """
    if len(set(cluster_ids.values()) - {""}) > 1:
        owners = ", ".join(
            f"{name} to cluster {cluster_id}"
            for name, cluster_id in sorted(cluster_ids.items())
            if cluster_id
        )
        raise ClusterMismatch(
            f"the endpoints belong to different clusters ({owners}). Pass the endpoints of one cluster only."
        )


class Discovery:
    """The cluster ID and the addresses that a client knows."""

    def __init__(self, endpoints: Sequence[str]) -> None:
        self.endpoints = tuple(dict.fromkeys(endpoints))
        """The addresses that the user gave."""
        self.cluster_id = ""
        """The ID of the client's cluster. It is empty until an endpoint has reported one."""
        self.problem = ""
        """Why the last call of `choose` rejected a peer that responded. Empty if it rejected none."""
        self.probe_error: Z4Error | None = None
        """Why the most recent probe of an endpoint failed. It is `Unavailable` if a peer gave the reason."""
        self.leader = ""
        """The leader's address, as of the most recent search that chose the leader."""
        self._advertised: set[str] = set()
        self._verified: set[str] = set()
        """Addresses at which the client's cluster responded to the most recent probe."""
        self._avoided: set[str] = set()
        """Addresses that respond to probes but reject other calls."""
        self._rejecting = "", 0.0
        """The address that rejected the most recent call, and the `time.monotonic` time at which it
        started to reject calls.
        """

    @property
    def addresses(self) -> list[str]:
        """Return all addresses to probe."""
        return [*self.endpoints, *self._advertised.difference(self.endpoints)]

    def trusted(self, addresses: Iterable[str]) -> set[str]:
        """Return the `addresses` that the user configured or at which the client's cluster has responded."""
        return {item for item in addresses if item in self.endpoints or item in self._verified}

    def on_probe_failed(self, address: str, error: Z4Error) -> None:
        """Record that a probe of `address` failed.

        Unless the user configured the address, searches no longer wait for it until it responds again.
        """
        self._verified.discard(address)
        if address in self.endpoints:
            self.probe_error = error

    def search_error(self, timeout_s: float) -> Z4Error:
        """Return the error for a call that found no usable peer.

        If a peer gave a reason, the error repeats it.
        """
        if isinstance(self.probe_error, Unavailable) and not self.problem:
            return Unavailable(str(self.probe_error), reason=self.probe_error.reason)
        return self.timeout_error(timeout_s, self.problem or str(self.probe_error or ""))

    def timeout_error(self, timeout_s: float, cause: str = "") -> Unavailable:
        """Return the error for a call to which no peer responded within `timeout_s`."""
        peers = ", ".join(sorted(self.endpoints))
        return Unavailable(
            f"no response from {peers} within {timeout_s:g} s{cause and f' ({cause})'}: "
            "check the endpoints and the TLS settings, and that the peers are running"
        )

    def on_call_succeeded(self) -> None:
        """Record that a call succeeded, which ends any series of rejected calls."""
        self._rejecting = "", 0.0

    def on_call_rejected(self, address: str) -> None:
        """Record that the peer at `address` rejected a call, and avoid the address if necessary.

        An address that the user did not configure is avoided immediately. A configured address of the leader
        is avoided only if the rejections persist, because brief rejections are normal during an election.
        """
        if address != self._rejecting[0]:
            self._rejecting = address, time.monotonic()
        is_persistent = address == self.leader and time.monotonic() - self._rejecting[1] > _REJECTING_S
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
        endpoint_results = {
            address: result for address, result in results.items() if address in self.endpoints
        }
        check_one_cluster({address: result.cluster_id for address, result in endpoint_results.items()})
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
                self._avoided.clear()
                return address
        leaders = {info.leader_service_address for info in members.values()} - {""}
        if awaited and (not leaders or not leaders.isdisjoint(awaited)):
            return None
        # Every peer forwards calls to the leader.
        usable = [address for address in members if address not in self._avoided]
        if not usable:
            if awaited:
                return None
            self._avoided.clear()
        return max(usable or members, key=lambda address: bool(members[address].leader_id))
