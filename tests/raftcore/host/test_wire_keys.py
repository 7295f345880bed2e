"""Tests that JSON keys that are stored or sent between peers are still those of the previous release."""

import json

from raftcore.core.types import Index, NodeId, ShardId
from raftcore.host.cluster_time import ClusterTime, HostClocks
from raftcore.storage.base import HostIdentity, decode_identity, encode_identity


def test_clock_exchange_uses_the_released_keys() -> None:
    time = ClusterTime(HostClocks())
    assert json.loads(time.encode_request("b", send_time=True)).keys() == {"count_us", "differing"}
    response = time.respond(b'{"count_us": 5000000000, "differing": {"b": 7}}')
    assert json.loads(response).keys() == {"count_us", "clock_us", "told", "uptime_us"}
    assert time.now_us() >= 5_000_000_000 and time.skewed_clocks == {"b": 7}
    response = b'{"count_us": 1, "clock_us": 2, "uptime_us": 3, "told": true}'
    assert time.decode_response(response, 0).cluster_us == 1


def test_identity_uses_the_released_key_for_log_starts() -> None:
    identity = HostIdentity("c", "a", ((ShardId(2), NodeId(1)),), log_starts=((ShardId(2), Index(9)),))
    encoded = encode_identity(identity)
    assert json.loads(encoded)["begun"] == [[2, 9]]
    assert decode_identity(encoded) == identity
