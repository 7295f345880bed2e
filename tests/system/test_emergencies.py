"""Drills of the guides for emergencies, with ordinary mistakes, on three peers that use TLS."""

import json
import shlex
from functools import partial

import pytest

from tests.cli.runner import run_cli
from tests.documents.pages import DOCS, Page
from tests.waiting import HANG_TIMEOUT_S, wait_for
from z4sql.access.certificates import create_certificates
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports

pytestmark = [pytest.mark.system, pytest.mark.expensive, pytest.mark.failover]

BACKUPS = Page(DOCS / "how-to/back-up-and-restore.md")
FAILURES = Page(DOCS / "how-to/recover-from-failures.md")
RESTORE = BACKUPS.find_block("--replace --config").code
RESET = BACKUPS.find_block("z4 reset --config").code
RECOVER = FAILURES.find_block("z4 recover --config").code


class Drill(LocalCluster):
    """A secured cluster whose peers each have a ``z4.env``."""

    def __init__(self, directory):
        super().__init__(directory, free_ports(3), sql=False)
        self._directory = directory
        keys = directory / "keys"
        create_certificates(keys, [peer.name for peer in self.peers], ["127.0.0.1"])

        access_file = directory / "access.toml"
        token_file = directory / "token"
        files = ("--file", access_file, "--token-file", token_file)
        run_cli("z4", "user", "add", "root", "--role", "admin", *files).check_returncode()
        self.credentials = {"Z4_TOKEN_FILE": str(token_file), "Z4_TLS_CA_FILE": str(keys / "ca.crt")}

        for peer in self.peers:
            peer.bootstrap = False
            peer.environment |= {
                "Z4_PEER_ID": peer.name,
                "Z4_PEER_ADVERTISE_ADDR": peer.peer_address,
                "Z4_JOIN": ",".join(other.peer_address for other in self.peers),
                "Z4_DB_DATA_DIR": str(peer.directory / "db"),
                "Z4_PEER_DATA_DIR": str(peer.directory / "peer"),
                "Z4_ACCESS_FILE": str(access_file),
                "Z4_TLS_CA_FILE": str(keys / "ca.crt"),
                "Z4_TLS_CERT_FILE": str(keys / f"{peer.name}.crt"),
                "Z4_TLS_KEY_FILE": str(keys / f"{peer.name}.key"),
            }

    def follow(self, block, peer, *flags, **settings):
        """Run the command of a guide's block on the machine of `peer`."""
        file = peer.directory / "z4.env"
        file.write_text("".join(f"{name}={value}\n" for name, value in (peer.environment | settings).items()))
        command = block.replace("sudo /opt/z4/bin/", "").replace("/etc/z4/z4.env", str(file))
        return run_cli(*shlex.split(command.replace("/backup", str(self._directory))), "--yes", *flags)

    def z4t(self, *arguments):
        endpoints = ",".join(peer.service_address for peer in self.peers if peer.is_running())
        with pytest.MonkeyPatch.context() as patch:
            for name, value in self.credentials.items():
                patch.setenv(name, value)
            return run_cli("z4t", "-t", endpoints, "--timeout", f"{HANG_TIMEOUT_S}s", *arguments)

    def create(self):
        created = self.z4t("task", "create", "mail")
        created.check_returncode()
        return created.stdout.strip()

    def list_ids(self):
        listed = self.z4t("task", "list", "mail", "--linearizable", "-o", "json")
        listed.check_returncode()
        return [json.loads(line)["id"] for line in listed.stdout.splitlines()]

    def start(self, *peers):
        """Start `peers` (default: all), and wait until all three vote."""
        for peer in peers or self.peers:
            peer.start()
        self.wait_ready()
        wait_for(lambda: "3 of 3 voters available" in self.z4t("status").stdout, "three voters")


@pytest.fixture
def drill(tmp_path):
    with Drill(tmp_path) as drill:
        drill.start()
        yield drill


def has_logged(peer, text):
    return text in peer.log.read_text()


def test_restore_survives_one_reset_too_many_and_can_be_undone(drill, tmp_path):
    first, *others = drill.peers
    saved = drill.create()
    assert drill.list_ids() == [saved]
    drill.z4t("backup", tmp_path / "z4-Mon.backup").check_returncode()
    later = drill.create()
    for block in (RESTORE, RESET):
        assert "is in use" in drill.follow(block, first).stderr

    drill.stop()
    for peer in drill.peers:
        drill.follow(RESET, peer, "--keep-as", "before-restore").check_returncode()
        peer.start()
    for peer in drill.peers:
        wait_for(partial(has_logged, peer, "no peer has data"), f"{peer.name} to wait")
    assert drill.z4t("status").returncode != 0

    first.stop()
    drill.follow(RESTORE, first).check_returncode()
    drill.start(first)
    assert drill.list_ids() == [saved]
    drill.z4t("check").check_returncode()

    drill.stop()
    for peer in (first, *others):
        drill.follow(RESET, peer, "--undo", "before-restore").check_returncode()
    drill.start()
    assert drill.list_ids() == [saved, later]


def test_damaged_peer_rejoins_after_a_reset_and_a_survivor_replaces_a_lost_quorum(drill):
    survivor, damaged, _ = drill.peers
    saved = drill.create()
    damaged.kill()
    wait_for(lambda: "2 of 3 voters available" in drill.z4t("status").stdout, "the loss of a voter")

    for file in (damaged.directory / "peer").iterdir():
        file.unlink()
    damaged.start()
    wait_for(partial(has_logged, damaged, "run `z4 reset`"), "the remedy")
    damaged.stop()
    drill.follow(FAILURES.find_block("z4 reset --config").code, damaged).check_returncode()
    drill.start(damaged)
    drill.z4t("check").check_returncode()

    drill.stop()
    refused = drill.follow(RECOVER, survivor, Z4_TAGS="reader")
    assert refused.returncode == 2 and "Remove reader from Z4_TAGS" in refused.stderr
    assert "recovery complete" in drill.follow(RECOVER, survivor).stdout
    for peer in drill.peers[1:]:
        drill.follow(RESET, peer).check_returncode()
    drill.start()
    assert drill.list_ids() == [saved]


def test_writes_of_a_returned_majority_survive_the_start_of_a_recovered_peer(drill):
    recovered, *majority = drill.peers
    saved = drill.create()
    drill.stop()
    drill.follow(RECOVER, recovered).check_returncode()
    for peer in majority:
        peer.start()
    for peer in majority:
        wait_for(lambda peer=peer: not peer.check_ready(), "the old cluster")
    later = drill.create()

    recovered.start()
    for peer in majority:
        wait_for(lambda peer=peer: not peer.is_running(), f"the end of {peer.name}")
        assert has_logged(peer, f"To keep those, run `z4 reset` on {recovered.name}")

    drill.stop()
    drill.follow(RESET, recovered).check_returncode()
    drill.start()
    assert drill.list_ids() == [saved, later]


def test_peer_that_was_reset_does_not_bootstrap(tmp_path):
    with LocalCluster(tmp_path, free_ports(1), sql=False) as cluster:
        cluster.form()
        cluster.stop()
        (peer,) = cluster.peers
        directories = ("--db-data-dir", peer.directory / "db", "--peer-data-dir", peer.directory / "peer")
        run_cli("z4", "reset", "--yes", *directories).check_returncode()

        peer.start()
        wait_for(lambda: "this peer was reset" in peer.check_ready(), "the peer to wait")
