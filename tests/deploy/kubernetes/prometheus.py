"""A local Prometheus that discovers a release's peers as the operator would, and evaluates its alerts."""

import json
import subprocess
import urllib.error
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import yaml

from tests.deploy.kubernetes.release import Release
from tests.waiting import HANG_TIMEOUT_S
from z4sql.cli.dev.local_cluster import free_ports

_POD = "__meta_kubernetes_pod"


@dataclass(frozen=True)
class Prometheus:
    """The HTTP API of a Prometheus server."""

    address: str

    def query(self, expression: str) -> list[dict[str, str]]:
        """Return the labels of each resulting series, or nothing while the server is starting."""
        url = f"http://{self.address}/api/v1/query?query={urllib.parse.quote(expression)}"
        try:
            with urllib.request.urlopen(url, timeout=HANG_TIMEOUT_S) as response:
                return [series["metric"] for series in json.load(response)["data"]["result"]]
        except urllib.error.URLError:
            return []

    def read_critical_alerts(self) -> set[str]:
        return {alert["alertname"] for alert in self.query('ALERTS{severity="critical",alertstate="firing"}')}


def _build_scrape_config(monitor: dict[str, Any], namespace: str, proxy: str) -> dict[str, Any]:
    (endpoint,) = monitor["spec"]["podMetricsEndpoints"]
    required = {"container_port_name": endpoint["port"]} | {
        f"label_{label.replace('.', '_').replace('/', '_')}": value
        for label, value in monitor["spec"]["selector"]["matchLabels"].items()
    }
    return {
        "job_name": f"{namespace}/{monitor['metadata']['name']}",
        "kubernetes_sd_configs": [
            {"role": "pod", "api_server": f"http://{proxy}", "namespaces": {"names": [namespace]}}
        ],
        "relabel_configs": [
            *(
                {"action": "keep", "source_labels": [f"{_POD}_{key}"], "regex": required[key]}
                for key in required
            ),
            *(
                {"source_labels": rule["sourceLabels"], "target_label": rule["targetLabel"]}
                for rule in endpoint["relabelings"]
            ),
            # The pods' addresses are not reachable from outside the cluster.
            {"target_label": "__address__", "replacement": proxy},
            {
                "source_labels": [f"{_POD}_name", f"{_POD}_container_port_number"],
                "separator": ":",
                "target_label": "__metrics_path__",
                "replacement": f"/api/v1/namespaces/{namespace}/pods/$1/proxy/metrics",
            },
        ],
    }


@contextmanager
def _run(release: Release, *command: str) -> Iterator[None]:
    with subprocess.Popen(command, cwd=release.directory, env=release.environment) as process:
        try:
            yield
        finally:
            process.kill()


@contextmanager
def run_prometheus(release: Release) -> Iterator[Prometheus]:
    """Run a server with an empty database. Its alerts fire after 5 s, because promtool tests their delays."""
    monitor, rules = yaml.safe_load_all(
        release.read(
            "helm template z4 deploy/helm/z4 -n prod -f z4.yaml -s templates/prometheus.yaml "
            "--set prometheus.monitor=true,prometheus.alerts=true"
        )
    )
    for rule in rules["spec"]["groups"][0]["rules"]:
        rule["for"] = "5s"
    (ports,) = free_ports(1)
    config = {
        "global": {"scrape_interval": "3s", "evaluation_interval": "3s"},
        "rule_files": ["rules.yml"],
        "scrape_configs": [_build_scrape_config(monitor, release.namespace, f"127.0.0.1:{ports.service}")],
    }
    (release.directory / "rules.yml").write_text(json.dumps(rules["spec"]))
    (release.directory / "prometheus.yml").write_text(json.dumps(config))
    address = f"127.0.0.1:{ports.metrics}"
    # The proxy does not authenticate its clients, so it must expose nothing else.
    paths = f"--accept-paths=^/api/v1/namespaces/{release.namespace}/pods(/[^/]+/proxy/metrics)?$"
    methods = "--reject-methods=POST,PUT,PATCH,DELETE"
    with (
        _run(release, "kubectl", "proxy", f"--port={ports.service}", paths, methods),
        _run(release, "prometheus", f"--web.listen-address={address}", "--log.level=warn"),
    ):
        yield Prometheus(address)
