"""An operator sees a bad renewal of the certificates in the log, in ``z4t status`` and in the metric."""

import json
import time
from pathlib import Path
from typing import Any

import pytest

from tests.access.authorities import SERVER_AUTH, install, issue
from tests.metrics import sample_metrics
from tests.waiting import wait_for
from z4sql.cli import z4t
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

EXPIRY = "z4_certificate_expiry_timestamp_seconds"


def test_bad_renewal_of_a_follower_is_reported_until_it_is_corrected(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The peers require client certificates, so the follower's reports can stop reaching the leader."""
    root = issue("root", days=900)
    old = issue("peer", root, days=5)
    operator = install(tmp_path / "operator", [old], [root])
    credentials = ["--ca", operator.ca, "--cert", operator.certificate, "--key", operator.key]

    with LocalCluster(tmp_path, free_ports(3), sql=False) as cluster:
        for peer in cluster.peers:
            files = install(tmp_path / f"{peer.name}-tls", [old], [root])
            peer.environment |= {
                "Z4_TLS_CERT_FILE": str(files.certificate),
                "Z4_TLS_KEY_FILE": str(files.key),
                "Z4_TLS_CA_FILE": str(files.ca),
                "Z4_TLS_CLIENT_AUTH": "required",
            }
        cluster.start_joining()
        cluster.wait_ready()
        endpoints = ",".join(peer.service_address for peer in cluster.peers)

        def run_status(*flags: str) -> tuple[int, str]:
            code = z4t.main([*map(str, credentials), "-t", endpoints, "status", *flags])
            return code, capsys.readouterr().out

        def wait_for_status(expected_code: int, text: str) -> None:
            def is_shown() -> bool:
                code, output = run_status()
                return code == expected_code and text in output

            wait_for(is_shown, f"status {expected_code} with {text!r}")

        def read_members() -> dict[str, Any]:
            status = json.loads(run_status("-o", "json")[1])
            return {member["id"]: member for member in status["members"]}

        wait_for_status(0, "expires in")
        follower = next(peer for peer in cluster.peers if read_members()[peer.name]["role"] != "leader")
        directory = tmp_path / f"{follower.name}-tls"

        def read_expiry_s() -> float:
            return sample_metrics(follower.ports.metrics)[EXPIRY]

        install(directory, [issue("peer", root)], [root], key=old.key)
        wait_for_status(1, "cannot be loaded")
        old_expiry = old.certificate.not_valid_after_utc
        assert read_expiry_s() == old_expiry.timestamp()
        assert read_members()[follower.name]["certificate_expires_at"] == old_expiry.isoformat()

        install(directory, [issue("peer", root, usages=[SERVER_AUTH])], [root])
        wait_for_status(1, "do not permit clientAuth")
        wait_for(lambda: 0 < read_expiry_s() <= time.time(), "the metric to report the failure")
        assert "clientAuth" in read_members()[follower.name]["certificate_problem"]

        logged = follower.log.read_text().count("do not permit clientAuth")
        assert logged
        follower.kill()
        follower.start()
        wait_for(
            lambda: follower.log.read_text().count("do not permit clientAuth") > logged, "the log at startup"
        )
        wait_for_status(1, "do not permit clientAuth")

        new = issue("peer", root)
        install(directory, [new], [root])
        wait_for_status(0, "expires in")
        wait_for(lambda: read_expiry_s() == new.certificate.not_valid_after_utc.timestamp(), "the new expiry")
