"""Manages Django's database and cache connections for the handlers of a worker.

This module never imports Django first. In a program that does not use Django, its functions do nothing.
"""

import sys
from collections.abc import AsyncIterator, Iterator
from contextlib import (
    AbstractAsyncContextManager,
    AbstractContextManager,
    asynccontextmanager,
    contextmanager,
    nullcontext,
    suppress,
)
from typing import Any

from z4sql.client.runtime.loops import find_running_loop
from z4sql.client.runtime.worker_log import log
from z4sql.client.workers.attempts import Attempt


def manage_connections(attempt: Attempt) -> AbstractContextManager[None] | AbstractAsyncContextManager[None]:
    """Return the middleware that gives each attempt usable connections, as Django does for a request."""
    if not _is_configured():
        return nullcontext()
    if find_running_loop() is None:
        return _manage_in_thread(attempt)
    return _manage_on_loop(attempt)


def _is_configured() -> bool:
    module = sys.modules.get("django.conf")
    settings = getattr(module, "settings", None)
    return bool(getattr(settings, "configured", False))


@contextmanager
def _manage_in_thread(attempt: Attempt) -> Iterator[None]:
    from django.db import connections

    for database in connections.all(initialized_only=True):
        with suppress(Exception):  # The handler's own query will report the problem.
            database.close_if_unusable_or_obsolete()
            # The server may have closed a persistent connection, which must not cost the task an attempt.
            if database.connection is not None and not database.is_usable():
                database.close()

    try:
        yield
    finally:
        _clean_up(attempt, keeps_persistent=True)


@asynccontextmanager
async def _manage_on_loop(attempt: Attempt) -> AsyncIterator[None]:
    from asgiref.sync import ThreadSensitiveContext, sync_to_async

    # Without this context, all attempts would run their queries in one thread, which one of them could block.
    async with ThreadSensitiveContext():
        try:
            yield
        finally:
            await sync_to_async(_clean_up)(attempt, keeps_persistent=False)


def _clean_up(attempt: Attempt, *, keeps_persistent: bool) -> None:
    """Close this thread's connections that the next attempt must not use. Errors do not fail the attempt."""
    from django.core.cache import caches
    from django.db import connections

    for database in connections.all(initialized_only=True):
        database.queries_log.clear()
        try:
            if _is_in_transaction(database):
                log.warning(
                    "transaction_rolled_back task=%s database=%s: the handler left a transaction open",
                    attempt.task.id,
                    database.alias,
                )
                _forget_transaction(database)
                database.rollback()
                database.close()
            elif keeps_persistent:
                database.close_if_unusable_or_obsolete()
            else:
                database.close()
        except Exception as error:
            log.warning("connection_discarded database=%s: %s", database.alias, error)
            with suppress(Exception):
                database.close()

    with suppress(Exception):
        caches.close_all()


def _is_in_transaction(database: Any) -> bool:
    """Return True if a transaction is open, including one that the handler started with SQL."""
    driver = database.connection
    if database.in_atomic_block or getattr(driver, "in_transaction", False):
        return True

    # libpq reports 1 to 3 for an active, open or failed transaction.
    libpq_info = getattr(driver, "info", None)
    return getattr(libpq_info, "transaction_status", 0) in (1, 2, 3)


def _forget_transaction(database: Any) -> None:
    """Reset Django's transaction state. After a close inside an atomic block, it would never reconnect."""
    database.in_atomic_block = False
    database.needs_rollback = False
    database.closed_in_transaction = False
    database.savepoint_ids = []
    database.atomic_blocks = []
    database.run_on_commit = []


def _list_pool_tables() -> list[dict[object, Any]]:
    """Return the tables in which the loaded database backends store their connection pools."""
    base = sys.modules.get("django.db.backends.base.base")
    if base is None:
        return []

    classes = [base.BaseDatabaseWrapper]
    tables: list[dict[object, Any]] = []
    while classes:
        backend = classes.pop()
        classes += backend.__subclasses__()
        # Django has no public way to reach a pool without creating it.
        if table := vars(backend).get("_connection_pools"):
            tables.append(table)
    return tables


@contextmanager
def enlarge_pools() -> Iterator[None]:
    """Allow one more connection in each PostgreSQL pool, in place of one that an abandoned handler holds."""
    pools: list[Any] = []
    for table in _list_pool_tables():
        pools += table.values()
    pools = [pool for pool in pools if hasattr(pool, "resize")]

    for pool in pools:
        pool.resize(pool.min_size, pool.max_size + 1)
    try:
        yield
    finally:
        for pool in pools:
            pool.resize(pool.min_size, max(pool.max_size - 1, pool.min_size))
