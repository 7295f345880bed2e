"""A release of the chart in a dedicated namespace, which is operated with the commands of the guide."""

import copy
import json
import os
import re
import secrets
import subprocess
import sys
import time
from pathlib import Path
from typing import Any

import yaml

from tests.documents.pages import DOCS, ROOT, Page
from tests.waiting import wait_for

GUIDE = Page(DOCS / "how-to/deploy-on-kubernetes.md")
ADMIN = "deploy/helm/z4-admin -n prod"
UPGRADE = "helm upgrade z4 deploy/helm/z4 -n prod --reset-then-reuse-values"


def find_block(text: str) -> str:
    """Return the only code block of the guide that contains `text`."""
    (code,) = (block.code for block in GUIDE.blocks if text in block.code)
    return code


class Release:
    """An operator's shell, in which ``prod`` stands for a new namespace and only `context` is available."""

    def __init__(self, directory: Path, context: str, image: str) -> None:
        self.directory, self.image = directory, image
        self.namespace = f"z4-test-{secrets.token_hex(4)}"
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}:{ROOT / '.tools'}"
        self.environment = os.environ | {"PATH": path, "KUBECONFIG": str(directory / "kubeconfig")}
        self.environment.pop("HELM_KUBECONTEXT", None)
        view = ["kubectl", "config", "view", "--minify", "--flatten", "--context", context]
        (directory / "kubeconfig").touch(0o600)
        (directory / "kubeconfig").write_bytes(subprocess.check_output(view))
        (directory / "deploy").symlink_to(ROOT / "deploy")

    def localize(self, text: str) -> str:
        return re.sub(r"\bprod\b", self.namespace, text)

    def attempt(self, script: str) -> subprocess.CompletedProcess[str]:
        """Run commands as if they were pasted into a terminal, and confirm their prompt."""
        keyboard, terminal = os.openpty()
        with open(keyboard, "wb", buffering=0) as typed, open(terminal, "rb") as stdin:
            typed.write(b"y\n")
            return subprocess.run(
                ["bash", "-c", self.localize(script)],
                cwd=self.directory,
                env=self.environment,
                stdin=stdin,
                capture_output=True,
                text=True,
                check=False,
            )

    def read(self, script: str) -> str:
        """Return the output of commands that must succeed."""
        done = self.attempt(script)
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    def run(self, script: str, *, error: str = "") -> str:
        """Run and log a step that must succeed, or fail with `error`, and return its output."""
        print(f"\n{time.strftime('%T')} $ {script.strip()}")
        done = self.attempt(script)
        print(done.stdout + done.stderr)
        assert (done.returncode != 0, error in done.stderr) == (bool(error), True), done.stderr
        return done.stdout

    def install(self, **overrides: Any) -> None:
        values = yaml.safe_load(find_block("secret: z4-keys"))
        repository, _, tag = self.image.rpartition(":")
        values["image"] = {"repository": repository, "tag": tag}
        # Five peers must fit on two cores. `prometheus.monitor` would need the operator's resource types.
        values["resources"] = {"requests": {"cpu": "100m", "memory": "700M"}, "limits": {"memory": "700M"}}
        values["settings"] = {"Z4_METRICS_HOST": "0.0.0.0"}
        (self.directory / "z4.yaml").write_text(json.dumps(values | overrides))
        self.run(find_block("--install"))

    def take_backup(self) -> str:
        return self.run(find_block("prod backup")).split()[-1]

    def read_uids(self, kinds: str = "pods,pvc") -> set[str]:
        """Return the UIDs of the peers' resources, which change if a resource is replaced."""
        selection = "-l app.kubernetes.io/name=z4 -o jsonpath={.items[*].metadata.uid}"
        return set(self.read(f"kubectl -n prod get {kinds} {selection}").split())

    def wait_for_voters(self, count: int) -> None:
        def has_voters() -> bool:
            done = self.attempt("kubectl -n prod exec z4-0 -- z4t status -o json")
            members = [] if done.returncode else json.loads(done.stdout)["members"]
            return sorted(member["role"] for member in members) == ["follower"] * (count - 1) + ["leader"]

        wait_for(has_voters, f"{count} voters")


class Load:
    """The guide's workers and a producer. Tasks are numbered in the order in which they were accepted."""

    def __init__(self, release: Release) -> None:
        self._release = release
        self._lost: set[int] = set()
        worker = yaml.safe_load(release.localize(find_block("kind: Deployment")))
        pod = worker["spec"]["template"]["spec"]
        pod["volumes"].append({"name": "code", "configMap": {"name": "code"}})
        pod["containers"][0] |= {"image": release.image, "workingDir": "/code"}
        pod["containers"][0]["volumeMounts"].append({"name": "code", "mountPath": "/code"})
        (release.directory / "worker.yaml").write_text(json.dumps(worker))
        pod = copy.deepcopy(pod) | {"restartPolicy": "Never", "terminationGracePeriodSeconds": 1}
        probe = {"exec": {"command": ["cat", "/tmp/ledger"]}, "periodSeconds": 2, "failureThreshold": 60}  # noqa: S108
        pod["containers"][0].update(command=["python3", "shop.py"], startupProbe=probe, livenessProbe=None)
        producer = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "producer"}, "spec": pod}
        (release.directory / "producer.json").write_text(json.dumps(producer))
        (release.directory / "shop.py").symlink_to(Path(__file__).with_name("shop.py"))
        release.run("kubectl -n prod create configmap code --from-file shop.py")
        release.run(find_block("-f worker.yaml"))
        release.run("kubectl -n prod create -f producer.json")
        release.run("kubectl -n prod wait --for condition=Ready pod/producer --timeout 2m")

    def count_accepted(self) -> int:
        return int(self._release.read("kubectl -n prod exec producer -- cat /tmp/ledger | wc -l"))

    def wait_for_more(self) -> range:
        """Wait for tasks that are both enqueued and accepted during this call, and return their numbers."""
        first = self.count_accepted() + 1
        wait_for(lambda: self.count_accepted() >= first + 4, "accepted tasks")
        return range(first, first + 4)

    def check(self, may_lose: range = range(0)) -> set[int]:
        """Check that all accepted tasks are stored and that the due ones run. Return the lost tasks."""
        count = self.wait_for_more().stop

        def is_settled() -> bool:
            report = self._release.read("kubectl -n prod exec producer -- python3 shop.py report")
            states = json.loads(report)[:count]
            lost = {number for number, (_, state) in enumerate(states) if state is None}
            assert not lost.difference(self._lost, may_lose)
            self._lost = lost
            return all(state in (expected, None) for expected, state in states)

        wait_for(is_settled, "all due tasks to succeed")
        print(f"{count} tasks were accepted, and restores and recoveries have discarded {len(self._lost)}")
        return self._lost
