"""A function that kills its process, and a hook that writes the dead task to the file that it names."""

import os
import signal
from pathlib import Path

from z4sql.app import App, DeadTask

app = App("crashing")


def record(dead: DeadTask) -> None:
    Path(dead.arguments["path"]).write_text(f"{dead.id} {dead.error}")


@app.task(process=True, max_attempts=1, on_dead=record)
def crash(path: str) -> None:
    os.kill(os.getpid(), signal.SIGKILL)
