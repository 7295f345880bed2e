"""Entry point of the SQL process (``python -m z4sql.sql``), which a peer starts automatically."""

import os
import sys

from z4sql.runtime.tuning import (
    ImportBlocker,
    disable_library_threads,
    exit_with_parent,
    pause_garbage_collection,
)

if __name__ == "__main__":
    # The imports take seconds, during which this process must not keep the SQL port of a killed peer open.
    exit_with_parent()
    disable_library_threads()
# The block is permanent because pyarrow imports pandas only when it creates its first array.
sys.meta_path.insert(0, ImportBlocker("pandas", "rich"))
with pause_garbage_collection():
    from z4sql.sql.options import OPTIONS_VARIABLE, ProcessOptions
    from z4sql.sql.process import run


def main() -> int:
    """Serve SQL with the options in the environment. See `run`."""
    if OPTIONS_VARIABLE not in os.environ:
        sys.exit("the SQL process cannot be started directly; run `z4 server` instead")
    return run(ProcessOptions.decode(os.environ[OPTIONS_VARIABLE]))


if __name__ == "__main__":
    code = main()
    sys.stdout.flush()
    sys.stderr.flush()
    # Skip interpreter shutdown, which would wait for running queries and make DuckDB's Python binding
    # print a long report about its own types.
    os._exit(code)
