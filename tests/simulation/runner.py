"""Runs each seed or case in a fork, so that all start from the same state and a crash ends only one."""

import gc
import os
import shutil
import signal
import time
import traceback
from pathlib import Path
from zlib import crc32

from tests.simulation.cases import CASES
from tests.simulation.plan import choose_plan
from tests.simulation.virtual.clock import CLOCK, START_S
from tests.simulation.virtual.substitutes import install_substitutes
from tests.simulation.world import PeerWorld, follow_plan

_MAX_CPU_S = 300
"""The CPU time after which a run is considered to be in an endless loop."""


class Runner:
    """Runs simulations with their files in ``scratch``, and writes their logs to ``logs``."""

    def __init__(self, scratch: Path, logs: Path, *, logs_passes: bool) -> None:
        self._directory = scratch / "run"
        self._logs = logs
        self._logs_passes = logs_passes
        install_substitutes()
        gc.freeze()

    def run(self, name: str) -> bool:
        """Run the seed or the case ``name``, print the result, and return True if it passed."""
        self._directory.mkdir()
        if not (child := os.fork()):
            try:
                self._simulate_and_exit(name)
            except Exception:
                traceback.print_exc()
            finally:
                os._exit(1)
        code = os.waitstatus_to_exitcode(os.waitpid(child, 0)[1])
        shutil.rmtree(self._directory)
        if code < 0:
            print(f"{name} FAILED with {signal.Signals(-code).name}")
        if code:
            print(f"    replay: make sim-peers ARGS={name}", flush=True)
        return code == 0

    def _simulate_and_exit(self, name: str) -> None:
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.setitimer(signal.ITIMER_VIRTUAL, _MAX_CPU_S)
        plan, script = CASES.get(name) or (choose_plan(int(name)), follow_plan)
        world = PeerWorld(plan, self._directory)
        world.run(script)
        journal = world.cluster.journal
        # The digest covers the time and the process of each line. The rest can contain sizes of real files.
        digest = crc32(repr([line.split()[:2] for line in journal.lines]).encode())
        report = [
            f"{name} {'FAILED' if journal.failure else 'passed'} digest={digest:08x} "
            f"simulated_s={CLOCK.now_s - START_S:.0f} cpu_s={time.process_time():.1f}"
        ]
        if journal.failure:
            report.append(journal.failure)
        if journal.failure or self._logs_passes:
            self._logs.mkdir(parents=True, exist_ok=True)
            (log := self._logs / f"{name}.log").write_text("\n".join(journal.lines) + "\n")
            report.append(f"log: {log}")
        print(*report, sep="\n    ", flush=True)
        os._exit(1 if journal.failure else 0)
