"""A function whose tasks become dead, and a hook that appends their IDs to a file. It also runs on 0.6.0."""

import os
import sys
from pathlib import Path

from z4sql.app import App, Dead, DeadTask

app = App("hooked", encryption_keys={"key": b"k" * 32})


def record(dead: DeadTask) -> None:
    with Path(os.environ["HOOK_FILE"]).open("a") as file:
        file.write(f"{dead.id} {dead.arguments['card']}\n")


@app.task(on_dead=record, encrypt=["card"])
def charge(card: str) -> None:
    raise Dead("declined")


if __name__ == "__main__":
    for card in sys.argv[1:]:
        print(charge.using(delay=3_600, unique_key=card).enqueue(card).id)
