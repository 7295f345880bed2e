"""Runs the examples of the HTTP API and key-value store guides against a peer and checks their output."""

from __future__ import annotations

import json
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from z4sql.cli.dev.local_cluster import LocalCluster, free_ports

pytestmark = pytest.mark.system

ROOT = Path(__file__).resolve().parents[2]
PAGES = ("how-to/use-other-languages.md", "reference/http-api.md", "reference/keys.md")
BLOCKS = [
    block
    for page in PAGES
    for block in re.findall(
        r"^```(sh|python|json|text)\n(.*?)^```$", (ROOT / "docs" / page).read_text(), re.MULTILINE | re.DOTALL
    )
]


def differences(documented: object, found: object, where: str = "$") -> list[str]:
    """Return the differences between documented and actual JSON. `found` may have additional keys."""
    match documented, found:
        case "...", _:
            return [] if found else [f"{where} is empty"]
        case dict(), dict():
            return [
                difference
                for name, value in documented.items()
                for difference in differences(value, found.get(name), f"{where}.{name}")
            ]
        case list(), list() if len(documented) == len(found):
            pairs = enumerate(zip(documented, found, strict=True))
            return [one for n, (a, b) in pairs for one in differences(a, b, f"{where}[{n}]")]
        case _:
            return (
                [] if documented == found else [f"{where}: {documented!r} is shown, {found!r} was answered"]
            )


def test_documented_examples_print_the_documented_output(tmp_path: Path) -> None:
    if not (shutil.which("curl") and shutil.which("jq")):
        pytest.skip("curl and jq are not both installed")
    with LocalCluster(tmp_path / "peers", free_ports(1)) as cluster:
        peer = cluster.peers[0]
        cluster.form()
        script = f'z4t() {{ "{sys.executable}" -m z4sql.cli.z4t "$@"; }}\n'
        for kind, text in BLOCKS:
            if kind == "python":
                text = text.replace("Client()", f'Client("{peer.service_address}")')
                text = f"'{sys.executable}' - <<'END'\n{text}END\n"
            if kind in ("sh", "python"):
                script += f"{text}\nprintf '\\0'\n"
        done = subprocess.run(
            ["bash", "-euo", "pipefail", "-c", script],
            cwd=tmp_path,
            env={
                "Z4": f"http://{peer.service_address}",
                "Z4_ENDPOINT": peer.service_address,
                "PYTHONPATH": str(ROOT),
                "PATH": "/usr/local/bin:/usr/bin:/bin",
            },
            capture_output=True,
            text=True,
            check=False,
        )
    assert (done.returncode, done.stderr) == (0, ""), done.stdout[-1000:]
    responses = iter(done.stdout.split("\0"))
    response = ""
    for kind, text in BLOCKS:
        match kind:
            case "sh" | "python":
                response = next(responses)
            case "json":
                assert differences(json.loads(text), json.loads(response)) == [], response
            case _:
                assert response == text
