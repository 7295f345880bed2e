"""Checks new tasks against quotas, and stores them.

Every transition that creates tasks takes these steps in order, for all of its tasks at once or for each task:

1. `fit_together` or `check_quotas` decides whether quotas admit the tasks. Only a hook's task skips this.
2. `charge_quotas` adds the tasks to the usage. This must precede the check of the next task.
3. `store_tasks` writes the records, the index entries and the large payloads.
4. `count_new_tasks` updates the counters, and creates the namespaces.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final

from z4sql.tasks._pb import command_pb2 as pb
from z4sql.tasks.formats.keys import namespace_of_task
from z4sql.tasks.formats.record import SchedulingKey
from z4sql.tasks.tables.quotas import task_size
from z4sql.tasks.transitions.quotas import check_space, claim_records, has_space
from z4sql.tasks.transitions.state import Tables

NO_SCHEDULING_KEY: Final[SchedulingKey] = b""
"""The `SchedulingKey` of a task that has no priority and no lane."""


def fit_together(
    tables: Tables, create: pb.CreateTasks, records: Sequence[bytes], ns_prefixes: Collection[bytes]
) -> bool:
    """Return True if quotas admit all tasks of a command, and False if each task needs `check_quotas`."""
    quotas = tables.quotas
    if not quotas.by_name:
        return True
    # A unique key can add a record, and a duplicate does not add a task.
    if create.unique_tasks:
        return False
    if not any(map(quotas.covering, ns_prefixes)):
        return True

    # A quota applies. One check of the totals is enough if the tasks are in one namespace, and if they
    # cannot add a record that the quota limits, such as a lane or the namespace itself.
    if len(ns_prefixes) > 1:
        return False
    (ns_prefix,) = ns_prefixes
    may_add_records = bool(create.orders) or ns_prefix not in tables.namespaces
    if may_add_records and quotas.limits_records(ns_prefix):
        return False
    return has_space(tables, ns_prefix, len(records), sum(map(task_size, records)))


def check_quotas(
    tables: Tables, create: pb.CreateTasks, ns_prefix: bytes, record: bytes, *, replaced: bytes | None = None
) -> None:
    """Check that one task of a command fits into the quotas, and count its namespace and batch if new.

    ``replaced`` is the record of the waiting task that the new one replaces, if there is one.

    Raises:
        QuotaExceeded: If the task does not fit.
    """
    if replaced is None:
        check_space(tables, ns_prefix, 1, task_size(record))
    else:
        check_space(tables, ns_prefix, 0, task_size(record) - task_size(replaced))

    # The tasks of a schedule reuse the same few records for every run.
    if not create.HasField("occurrence"):
        claim_records(tables, ns_prefix, record)


def charge_quotas(tables: Tables, keys: Sequence[bytes], records: Sequence[bytes]) -> None:
    """Add new tasks to the usage of quotas. If a quota applies to one, all must be in the same namespace."""
    if keys and tables.quotas.covering(namespace_of_task(keys[0])):
        tables.quotas.count(keys[0], len(keys), sum(map(task_size, records)))


def store_tasks(
    tables: Tables,
    keys: Sequence[bytes],
    records: Sequence[bytes],
    *,
    scheduling_keys: Sequence[SchedulingKey],
    digests: Sequence[bytes],
    payloads: Mapping[bytes, bytes],
) -> None:
    """Store new tasks, schedule them, and add them to the search index.

    Args:
        tables: The replicated state.
        keys: The key of each task.
        records: The encoded record of each task.
        scheduling_keys: The priority and the lane of each task.
        digests: The search digests of each task.
        payloads: The payloads that are too large for their records, by task key.
    """
    tables.tasks.add(keys, records, scheduling_keys)
    tables.search.add(keys, digests)
    for key in payloads:
        tables.tasks.put_large_payload(key, payloads[key])


def count_new_tasks(tables: Tables, counts: Mapping[bytes, int], stamp_us: int) -> None:
    """Add new tasks to the counters of their namespaces, and create the namespaces that do not exist."""
    tables.namespaces.ensure_exist(tables.batch, counts.keys(), stamp_us)
    for ns_prefix, count in counts.items():
        tables.counters.created(ns_prefix, count)
