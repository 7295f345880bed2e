"""Runs the examples of the HTTP API and key-value store guides against a peer and checks their output."""

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.documents.pages import DOCS, ROOT, Page
from z4sql.cli.dev.local_cluster import LocalCluster, free_ports

pytestmark = pytest.mark.system

GUIDE = Page(DOCS / "how-to/use-other-languages.md")
REFERENCES = [Page(DOCS / "reference" / name) for name in ("http-api.md", "keys.md")]
# `test_guides.py` runs the guide's other blocks, which need neither curl nor jq.
BLOCKS = [(block.language, block.code) for block in GUIDE.blocks if block.language in ("sh", "json")] + [
    (block.language, block.code)
    for page in REFERENCES
    for block in page.blocks
    if block.language in ("sh", "python", "json", "text")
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
