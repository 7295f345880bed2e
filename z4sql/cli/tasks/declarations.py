"""Warns about changes to the options that an application declares in code, which its workers will undo."""

from __future__ import annotations

from collections.abc import Mapping
from typing import TYPE_CHECKING

from z4sql.cli.base.errors import report

if TYPE_CHECKING:
    from z4sql.client import Client


def warn_if_declared(client: Client, pattern: str, changes: Mapping[str, object] | None = None) -> None:
    """Print a warning for each namespace in which a starting worker would undo a change.

    Args:
        client: The client that has made the change.
        pattern: The name of a namespace, or a prefix that is followed by ``*``.
        changes: The new values, with the names of `read_declared` (default: all options were deleted).
    """
    from z4sql.app.policies import read_declared

    try:
        declared = read_declared(client, pattern)
    except Exception as error:  # The change has succeeded, and any producer can overwrite the record.
        report(f"changed, but cannot check whether the application's code declares these options: {error}")
        return

    for namespace, options in sorted(declared.items()):
        undone: list[str] = []
        for name, value in sorted(options.items()):
            is_changed = changes is None or (name in changes and str(changes[name]) != value)
            if is_changed:
                undone.append(f"{name}={value}" if value else name)
        if not undone:
            continue

        report(
            f"the next deploy will undo this change, as will any restart of a worker, because "
            f"@app.task declares {', '.join(undone)} for {namespace}. To keep it, change the code"
        )
        if changes is None:
            report(f"if {namespace} is still in use, restart a worker now to restore these options")
