"""Tests for the IDs of MySQL connections."""

from z4sql.mysql.wire.connections import ConnectionRegistry


def test_servers_do_not_share_their_connection_ids():
    """A load balancer may send KILL QUERY to another server, where it must not hit a stranger's query."""
    first_ids = {ConnectionRegistry().new_id() for _ in range(3)}
    assert len(first_ids) == 3 and max(first_ids) < 1 << 31
