"""Entry point of a template or an engine process that is not forked. See `lifecycle.spawn`."""

import os
import socket
import sys

from z4sql.runtime.tuning import ImportBlocker, disable_library_threads, pause_garbage_collection, tune_memory

sys.meta_path.insert(0, ImportBlocker("pandas", "rich"))
disable_library_threads()


def main(role: str, memory_limit_mb: str, argument: str) -> None:
    """Run the process. ``argument`` is a template's start method, or the ID of an engine's parent."""
    # A template that only spawns processes does not need the large libraries.
    from z4sql.runtime.logging import configure_logging
    from z4sql.sql.engines.lifecycle import Role, StartMethod, detach, exit_on_error
    from z4sql.sql.engines.template import run_template

    connection = socket.socket(fileno=os.dup(0))
    detach(connection)
    configure_logging(debug=False)

    with exit_on_error():
        if role == Role.TEMPLATE and argument == StartMethod.SPAWN:
            run_template(connection, int(memory_limit_mb), StartMethod.SPAWN)

        with pause_garbage_collection():
            from z4sql.sql.engines.child import run_spawned
            from z4sql.sql.executor.extensions import register_extensions
        register_extensions()
        tune_memory(middle_generation_threshold=20)

        if role == Role.TEMPLATE:
            run_template(connection, int(memory_limit_mb), StartMethod.FORK)
        else:
            run_spawned(connection, int(memory_limit_mb), parent_pid=int(argument))


if __name__ == "__main__":
    main(*sys.argv[1:])
