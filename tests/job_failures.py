"""Finds the unexpected errors of background jobs in the logs of real peers."""

from collections.abc import Iterable

from z4sql.cli.dev.local_cluster import PeerProcess


def find_job_failures(peers: Iterable[PeerProcess]) -> list[str]:
    """Return each ``background_job_failed`` line of the peers and their SQL processes, across restarts."""
    return [
        f"a background job of {peer.name} failed: {line}"
        for peer in peers
        if peer.log.exists()
        for line in peer.log.read_text(errors="replace").splitlines()
        if '"background_job_failed"' in line
    ]
