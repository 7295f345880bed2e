"""Runs ``docs/how-to/deploy-on-kubernetes.md`` on a real cluster. This is ``make test-kubernetes``.

Each test leaves three healthy peers, so ``-k`` can select any of them.
"""

import json
import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from pathlib import Path

import pytest

from tests.deploy.kubernetes.prometheus import run_prometheus
from tests.deploy.kubernetes.release import ADMIN, UPGRADE, Load, Release, find_block
from tests.documents.pages import DOCS
from tests.waiting import wait_for
from z4sql.server.backup.record import RECORD_KEY

CONTEXT = os.environ.get("KUBERNETES_TEST_CONTEXT", "")
pytestmark = [pytest.mark.client, pytest.mark.skipif(not CONTEXT, reason="needs `make test-kubernetes`")]


@contextmanager
def open_release(directory: Path) -> Iterator[Release]:
    release = Release(directory, CONTEXT, os.environ["KUBERNETES_TEST_IMAGE"])
    try:
        release.run(find_block("z4 certs"))
        yield release
    finally:
        logs = "kubectl -n prod logs --prefix --tail 15 -l '!absent' --ignore-errors"
        print(release.attempt(f"kubectl -n prod get pods,pvc,jobs; {logs}").stdout)
        release.run("kubectl delete namespace prod --ignore-not-found --wait=false; rm kubeconfig")


@pytest.fixture(scope="module")
def release(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Release]:
    with open_release(tmp_path_factory.mktemp("operator")) as release:
        release.install()
        assert len(release.run(f"{ADMIN} list").split(".backup")) == 2
        yield release


@pytest.fixture(scope="module")
def load(release: Release) -> Load:
    return Load(release)


def restore(release: Release, backup: str, error: str = "") -> str:
    return release.run(find_block("restore BACKUP").replace("BACKUP", backup), error=error)


def interrupt_restore(release: Release, backup: str, last_line: str) -> None:
    """Start a restore, and interrupt it by closing its output after the first line that has `last_line`."""
    release.run(f"{ADMIN} restore {backup} 2>&1 | sed '/{last_line}/q'")
    release.run(f"{ADMIN} start", error="z4-admin abandon")


def check_peers_refuse_to_start(release: Release) -> None:
    def has_refused(peer: str) -> bool:
        return "mix of old and new data" in release.attempt(f"kubectl -n prod logs {peer}").stdout

    for number in range(3):
        wait_for(partial(has_refused, f"z4-{number}"), f"z4-{number} to refuse to start")


def list_copies(release: Release) -> list[str]:
    """Return the directories with former data on all volumes."""
    find = "find /var/lib/z4/db -maxdepth 1 -name 'before-*'"
    return release.run(
        f"set -e; for peer in z4-{{0,1,2}}; do kubectl -n prod exec $peer -- {find}; done"
    ).split()


def test_tls_is_enabled_only_while_the_peers_are_stopped(tmp_path: Path) -> None:
    """This release also has the optional values, and a user ID that the image does not know."""
    with open_release(tmp_path) as release:
        options = {"serviceAccount": {"create": True}, "networkPolicy": {"enabled": True}}
        release.install(secret="", insecure=True, userId=1000680000, **options)
        release.run("kubectl -n prod exec z4-0 -- z4t kv set color blue")
        release.run(f"{UPGRADE} --set secret=z4-keys", error=" stop`")
        release.run(find_block("prod stop"))
        assert "blue" in release.run("kubectl -n prod exec z4-1 -- z4t kv get color")
        assert release.attempt(
            "kubectl -n prod exec z4-1 -- env -u Z4_TOKEN_FILE z4t kv get color"
        ).returncode
        release.run(f"{UPGRADE} --set secret=,insecure=true", error=" stop`")


def test_installation_can_be_repeated(release: Release, load: Load) -> None:
    before = release.read_uids()
    release.run(find_block("z4 certs"), error="keys")
    release.install()
    assert release.read_uids() == before
    load.check()


def test_mistakes_change_nothing(release: Release, load: Load) -> None:
    before = release.read_uids()
    restore(release, "missing.backup", error="cannot verify")
    restore(release, "'a; b'", error="invalid backup name")
    restore(release, "missing.backup z4-7", error="unknown peer")
    release.run(find_block("prod inspect"), error="still has a quorum")
    release.run(find_block("prod recover"), error="still has a quorum")
    release.run(find_block("prod abandon"), error="no restore is unfinished")
    release.run(f"{ADMIN} shrink 0", error="invalid count")
    release.run(f"{ADMIN} shrink 1 </dev/null", error="--yes")
    release.run(f"{ADMIN} resize 1Mi", error="data-z4-0")
    for change, remedy in {
        "replicas=1": "shrink 1",
        "secret=other": " stop`",
        "storage.size=50Gi": "resize 50Gi",
        "storage.class=other": "new release",
    }.items():
        release.run(f"{UPGRADE} --set {change}", error=remedy)
    release.run("kubectl -n prod create configmap z4-lock")
    release.run(f"{ADMIN} stop", error="cannot lock")
    release.run(UPGRADE, error="z4-admin is running")
    release.run("kubectl -n prod delete configmap z4-lock")
    assert release.read_uids() == before
    load.check()


def test_failed_restore_restarts_the_unchanged_cluster(release: Release, load: Load) -> None:
    backup = release.take_backup()
    # The job cannot empty its working directory.
    shell = "kubectl -n prod exec z4-0 -- env -C /var/lib/z4/db bash -c"
    release.run(f"{shell} 'mkdir -p unpacked-backup/a && chmod 500 unpacked-backup'")
    release.run(f"{ADMIN} stop")
    restore(release, backup, error="the peers stay stopped")
    release.run(f"{ADMIN} start")
    restore(release, backup, error="3 peers are starting again")
    release.wait_for_voters(3)
    release.run(f"{shell} 'chmod 700 unpacked-backup'")
    load.check()


def test_restore_discards_only_later_writes_each_time(release: Release, load: Load) -> None:
    saved_count = load.wait_for_more().stop
    backup, volumes = release.take_backup(), release.read_uids("pvc")
    assert "is valid" in release.run(find_block("verify BACKUP").replace("BACKUP", backup))
    for _ in range(2):
        later = load.wait_for_more()
        assert "restored the backup" in restore(release, backup)
        assert load.check(may_lose=range(saved_count, load.count_accepted())) >= set(later)
        release.wait_for_voters(3)
    assert release.read_uids("pvc") == volumes
    former = "kubectl -n prod exec z4-2 -- find /var/lib/z4 -maxdepth 2 -path '*/db/before-*'"
    assert len(release.run(former).split()) == 2
    release.run(find_block("prod clean"))
    assert not release.run(former)


def test_abandoned_restore_loses_nothing_even_after_a_rollback(release: Release, load: Load) -> None:
    release.run(UPGRADE)
    backup, copies = release.take_backup(), list_copies(release)
    load.wait_for_more()
    # The old cluster still has a majority of the volumes.
    interrupt_restore(release, backup, "restored the backup")
    release.run("helm rollback z4 -n prod")
    check_peers_refuse_to_start(release)
    # The new cluster could now form, because z4-1 is empty.
    interrupt_restore(release, backup, "== reset")
    release.run(UPGRADE)
    check_peers_refuse_to_start(release)
    release.run(find_block("prod inspect"), error="z4-admin abandon")
    release.run(f"{ADMIN} abandon 2>&1 | sed '/== abandon/q'")
    release.run(find_block("prod abandon"))
    release.wait_for_voters(3)
    # Both restored copies of z4-0 were set aside.
    assert len(list_copies(release)) == len(copies) + 2
    load.check()


def test_interrupted_restore_can_be_finished_after_a_failure(release: Release, load: Load) -> None:
    def set_shell(program: str) -> None:
        path = "/spec/jobTemplate/spec/template/spec/containers/0/command/0"
        patch = json.dumps([{"op": "replace", "path": path, "value": program}])
        release.run(f"kubectl -n prod patch cronjob z4-restore --type json --patch '{patch}'")

    saved_count = load.wait_for_more().stop
    backup, copies = release.take_backup(), list_copies(release)
    interrupt_restore(release, backup, "restored the backup")
    set_shell("/bin/false")
    errors = release.run(f"! {ADMIN} restore {backup} 2>&1")
    assert "the peers stay stopped" in errors and "z4-admin abandon" in errors
    set_shell("/bin/bash")
    restore(release, backup)
    release.wait_for_voters(3)
    # z4-0 has also kept the first attempt.
    assert len(list_copies(release)) == len(copies) + 4
    load.check(may_lose=range(saved_count, load.count_accepted()))


def test_recovery_keeps_the_writes_of_the_survivor(release: Release, load: Load) -> None:
    replicated_count = load.wait_for_more().stop
    release.run("kubectl -n prod exec z4-1 -- z4t namespace list --linearizable")
    release.run("kubectl -n prod delete pvc/data-z4-{0,2} pod/z4-{0,2}")
    release.run("kubectl -n prod wait --for condition=Ready=false pod/z4-1 --timeout 2m")
    unreplicated = range(replicated_count, load.count_accepted())
    assert re.findall(r"(\S+) has the log", release.run(find_block("prod inspect"))) == ["z4-1"]
    release.run(f"{ADMIN} recover z4-0", error="choose a peer")
    # The closed pipe interrupts the script after it has reset only one peer.
    release.run(f"{ADMIN} recover z4-1 2>&1 | sed '/== reset/q'")
    release.run(f"{ADMIN} start", error="unfinished")
    release.run(find_block("prod abandon"), error="cannot abandon a recovery")
    release.run(UPGRADE)
    check_peers_refuse_to_start(release)
    release.run(find_block("prod recover"))
    release.run(find_block("prod recover"), error="still has a quorum")
    release.wait_for_voters(3)
    load.check(may_lose=unreplicated)


def test_scaling_restarts_no_other_peer(release: Release, load: Load) -> None:
    before = release.read_uids()
    release.run(find_block("replicas=5"))
    release.wait_for_voters(5)
    for _ in range(2):
        release.run(find_block("shrink 3"))
    release.wait_for_voters(3)
    assert release.read_uids() == before
    load.check()


def test_shrinking_reports_once_that_it_waits_for_a_restarting_peer(release: Release, load: Load) -> None:
    # The peer restarts just before the script's first health check.
    restart = """kubectl() {
        if [[ $* == *"z4t status" ]] && mkdir restarted; then command kubectl -n prod delete pod z4-0; fi
        command kubectl "$@"
    }; export -f kubectl"""
    output = release.run(f"{restart}; {ADMIN} shrink 3 --yes 2>&1")
    assert [line.split()[0] for line in output.splitlines()] == ["waiting", "Now"]
    release.run("kubectl -n prod wait --for condition=Ready pod/z4-0 --timeout 2m")
    load.check()


def test_alerts_report_an_old_backup_and_missing_peers(release: Release, load: Load) -> None:
    release.run(f"kubectl -n prod exec z4-0 -- z4t kv set {RECORD_KEY} $(($(date +%s) - 27 * 3600))")
    for number in range(3):
        url = f"/api/v1/namespaces/prod/pods/z4-{number}:2112/proxy/metrics"
        is_old = "awk -v now=$(date +%s) '/^z4_backup_verified/ && now - $2 > 86400'"
        wait_for(partial(release.read, f"kubectl get --raw {url} | {is_old}"), "the old backup's time")
    with run_prometheus(release) as prometheus:
        wait_for(lambda: prometheus.read_critical_alerts() == {"Z4BackupTooOld"}, "the backup alert")
        release.take_backup()
        wait_for(lambda: not prometheus.read_critical_alerts(), "no alert")
        assert {series["instance"] for series in prometheus.query("up")} == {"z4-0", "z4-1", "z4-2"}
        for panel in json.loads((DOCS / "grafana/cluster-prometheus.json").read_text())["panels"]:
            for target in panel["targets"]:
                query = target["expr"].replace("$cluster", f"{release.namespace}/z4")
                wait_for(partial(prometheus.query, query), query)
        release.run(f"{ADMIN} stop")
        firing = 'ALERTS{alertname="Z4NoLeader",alertstate="firing"} unless on () last_over_time(up[15s])'
        wait_for(partial(prometheus.query, firing), "an alert that outlasts all targets")
        release.run(f"{ADMIN} start")
        wait_for(lambda: not prometheus.read_critical_alerts(), "no alert")
    load.check()


def test_resizing_applies_to_all_claims_or_none(release: Release, load: Load) -> None:
    name = release.read("kubectl -n prod get pvc data-z4-0 -o jsonpath={.spec.storageClassName}")
    can_expand = (
        release.read(f"kubectl get storageclass {name} -o jsonpath={{.allowVolumeExpansion}}") == "true"
    )
    assert "already" in release.run(f"{ADMIN} resize 20Gi")
    interrupt_restore(release, release.take_backup(), "restored the backup")
    release.run(find_block("resize 40Gi"), error="the claims now have 40Gi" if can_expand else "resize")
    release.run(find_block("prod abandon"))
    before = release.read_uids()
    for _ in range(2):
        release.run(find_block("resize 40Gi"), error="" if can_expand else "resize")
    sizes = release.read(
        "kubectl -n prod get statefulset/z4 pvc/data-z4-{0,1,2} -o jsonpath={..requests.storage}"
    )
    assert sizes.split() == ["40Gi" if can_expand else "20Gi"] * 4
    assert release.read_uids() == before
    load.check()


def test_rolling_restart_loses_nothing(release: Release, load: Load) -> None:
    """This test is last, because a resize would drop the restart's annotation and restart the peers again."""
    before = release.read_uids("pods")
    release.run(find_block("rollout restart"))
    assert release.read_uids("pods").isdisjoint(before)
    load.check()
