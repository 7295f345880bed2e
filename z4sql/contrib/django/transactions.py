"""Defers the creation of a task until all open database transactions have committed."""

import logging
import warnings
from collections.abc import Callable
from typing import Any

from django.db import connections

from z4sql.client import OutcomeUnknown, Unavailable

_log = logging.getLogger("z4.django")


def defer_until_commit(create: Callable[[], None], description: str) -> bool:
    """Call `create` when every open transaction of this thread has committed.

    Args:
        create: The function that creates the task. It is not called if a transaction is rolled back.
        description: The text that identifies the task in the log if it cannot be created.

    Returns:
        False if no transaction is open. The caller must then create the task itself.
    """
    databases = _list_open_transactions()
    pending = _PendingTask(create, description, len(databases))
    for database in databases:
        if not isinstance(database.run_and_clear_commit_hooks, _CommitHooks):
            database.run_and_clear_commit_hooks = _CommitHooks(database)
        database.on_commit(pending)
    return bool(databases)


def _list_open_transactions() -> list[Any]:
    databases = []
    for database in connections.all(initialized_only=True):
        if database.in_atomic_block and database.settings_dict["AUTOCOMMIT"]:
            databases.append(database)
        elif database.connection is not None and not database.autocommit:
            warnings.warn(
                f"the task is created before the transaction on {database.alias!r} commits, because "
                "autocommit is off; enqueue it after the commit, or use transaction.atomic() with autocommit",
                RuntimeWarning,
                stacklevel=1,
            )

    # TestCase opens a transaction on every database, but captureOnCommitCallbacks covers only one.
    # Only a private attribute marks those transactions.
    real = []
    for database in databases:
        is_opened_by_test = all(block._from_testcase for block in database.atomic_blocks)
        if not is_opened_by_test:
            real.append(database)
    return real or databases[:1]


class _PendingTask:
    """The commit callback that creates a task when the last of its transactions has committed."""

    def __init__(self, create: Callable[[], None], description: str, transactions: int) -> None:
        self._create = create
        self._description = description
        self._transactions = transactions

    def __call__(self, outage: BaseException | None = None) -> None:
        """Count a commit, and create the task after the last one unless `outage` shows that it would fail."""
        self._transactions -= 1
        if self._transactions:
            return

        try:
            if outage is not None:
                raise outage
            self._create()
        except Exception as error:
            _log.error(
                "Task %s may be lost, although its transaction committed: %s", self._description, error
            )
            raise


class _CommitHooks:
    """Runs a connection's commit callbacks, and creates the remaining tasks if one of the callbacks raises.

    Django discards the remaining callbacks in that case, although the transaction has committed.
    """

    def __init__(self, database: Any) -> None:
        self._database = database

    def __call__(self) -> None:
        remaining = self._database.run_on_commit  # Django removes each callback before calling it.
        try:
            type(self._database).run_and_clear_commit_hooks(self._database)
        except Exception as error:
            if remaining is self._database.run_on_commit:
                raise  # The transaction is still open.

            outage = _find_outage(error)
            for _, callback, _ in remaining:
                if isinstance(callback, _PendingTask):
                    try:
                        callback(outage)
                    except Exception as failure:
                        outage = _find_outage(failure)
            raise


def _find_outage(error: Exception) -> Exception | None:
    """Return `error` if it means that each further task would also wait for the client's whole timeout."""
    return error if isinstance(error, Unavailable | OutcomeUnknown) else None
