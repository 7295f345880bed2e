"""Runs ``z4`` commands in forked processes, and stops each one before one of its changes to a file.

It reads a JSON list ``[signal, change number, arguments]`` from each line of its input, and responds with
``[exit code, output]``. A fork saves the imports, and is safe because this process never opens a store.
"""

import json
import os
import signal
import sys
import tempfile

from z4sql.cli import z4
from z4sql.server import config  # noqa: F401
from z4sql.server.backup import directories  # noqa: F401

CHANGES = {"os.chown", "os.link", "os.mkdir", "os.remove", "os.rename", "os.rmdir", "os.truncate"}


def run(signal_number, last_change, arguments):
    changes = 0

    def count_change(event, details):
        nonlocal changes
        is_write = event == "open" and details[2] & (os.O_WRONLY | os.O_RDWR)
        if is_write or event in CHANGES:
            changes += 1
            if changes == last_change:
                os.kill(os.getpid(), signal_number)

    sys.addaudithook(count_change)
    return z4.main(arguments)


def serve():
    sys.dont_write_bytecode = True
    # A shell starts a background job with this signal ignored, and all descendants inherit that.
    signal.signal(signal.SIGINT, signal.default_int_handler)
    for request in sys.stdin:
        with tempfile.TemporaryFile("w+") as output:
            pid = os.fork()
            if pid == 0:
                sys.stdout = sys.stderr = output
                code = 99
                try:
                    code = run(*json.loads(request))
                finally:
                    output.flush()
                    os._exit(code)

            _, status = os.waitpid(pid, 0)
            output.seek(0)
            print(json.dumps([os.waitstatus_to_exitcode(status), output.read()]), flush=True)


if __name__ == "__main__":
    serve()
