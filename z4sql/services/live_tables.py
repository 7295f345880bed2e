"""Provides the SQL tables that are not in the replicated state: members, consumers, leases and others.

Each peer reports its own metrics and backlog. The other tables come from the leader.
"""

from __future__ import annotations

import asyncio
import json
import time
from collections.abc import Iterable
from itertools import islice
from typing import Final

import grpc
from grpc import StatusCode
from prometheus_client import REGISTRY

from raftcore import Role
from z4sql.cluster.upgrade import Upgrade
from z4sql.delivery.dispatcher import Dispatcher
from z4sql.delivery.due_counter import MAX_WAIT_S, DueCounter
from z4sql.delivery.leases import TaskLease
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.rpc.errors import CallError
from z4sql.rpc.methods import Context, LocalCall, Methods
from z4sql.rpc.time_slices import TimeSliced
from z4sql.services.context import ServiceContext
from z4sql.tasks.namespaces import ANY
from z4sql.tasks.record import State

Row = dict[str, object]
_TIMEOUT_S: Final = 2.0
_APPLIED_TIMEOUT_S: Final = 0.5
"""Timeout for querying a member's applied log index, in seconds.

The timeout is short so that an unreachable member does not delay queries of the ``members`` table.
"""
_TABLES: Final = ("members", "consumers", "leases")
_MAX_CONSUMER_ROWS: Final = 20_000
_MAX_RESPONSE_BYTES: Final = 4_000_000
"""Maximum size of the rows in one response, in bytes. It is below gRPC's default message limit of 4 MiB."""
_MAX_LEASES: Final = 5_000


class LiveTables:
    """Provides the rows of the members, consumers and leases tables from the leader's memory."""

    def __init__(self, context: ServiceContext, dispatcher: Dispatcher, upgrade: Upgrade) -> None:
        self._name = context.name
        self._host = context.host
        self._state = context.state
        self._leadership = context.leadership
        self._forwarding = context.forwarding
        self._registry = context.registry
        self._reports = context.reports
        self._dispatcher = dispatcher
        self._upgrade = upgrade
        self._clock = context.clock
        self._due_counter = DueCounter(context.state)

    def register(self, methods: Methods) -> None:
        methods.add(Rpc.GET_ROWS, self.get_rows)

    async def get_rows(self, request: pb.GetRowsRequest, context: Context) -> pb.GetRowsResponse:
        if request.table not in _TABLES:
            known = ", ".join(_TABLES)
            raise CallError(StatusCode.INVALID_ARGUMENT, f"table: must be one of {known}", field="table")
        rows = await self._own_rows(request.table, request.namespace)
        if request.namespace:
            rows = [row for row in rows if row.get("namespace") == request.namespace]
        count = len(rows)
        while len(text := json.dumps(rows[:count])) > _MAX_RESPONSE_BYTES and not request.allow_large:
            count //= 2
        return pb.GetRowsResponse(rows=text, is_truncated=count < len(rows))

    async def rows(self, table: str) -> str:
        """Return the rows of `table` as a JSON array.

        Without a leader, ``members`` is built from this peer's own view. For ``consumers`` and ``leases``,
        the result is then an empty string instead of an empty array, so that "unknown" is not mistaken for
        "no rows".
        """
        if table == "metrics":
            return json.dumps(list(self._metrics()))
        if table == "backlog":
            return json.dumps(await self._backlog_rows())
        request, call = pb.GetRowsRequest(table=table, allow_large=True), LocalCall((), _TIMEOUT_S)
        try:
            rows = (await self._forwarding.run_on_leader(Rpc.GET_ROWS, self.get_rows, request, call)).rows
        except CallError:
            rows = json.dumps(self._member_rows()) if table == "members" else ""
        if table != "members":
            return rows
        return json.dumps(await asyncio.gather(*map(self._with_applied, json.loads(rows))))

    async def _backlog_rows(self) -> list[Row]:
        rows: list[Row] = []
        deadline_s = time.monotonic() + MAX_WAIT_S
        async for name in TimeSliced(self._state.scan_namespaces()):
            if not name.endswith(ANY) and (reader := self._state.reader()):
                running_tasks = reader.counts(name)[State.LEASED]
                now_us = self._clock.now_us() - self._state.offset_us()
                due_tasks = await self._due_counter.count(name, now_us, deadline_s)
                rows.append({"namespace": name, "due_tasks": due_tasks, "running_tasks": running_tasks})
        return rows

    async def _with_applied(self, row: Row) -> Row:
        """Add a member's applied log index to its `row` of the ``members`` table, querying the member if
        needed.
        """
        address = row["service_address"]
        applied: int | None = None
        if row["id"] == self._name:
            status = self._host.status()
            applied = None if status is None else status.applied
        elif isinstance(address, str) and address:
            applied = await self._applied_at(address)
        return {**row, "applied_index": applied}

    async def _applied_at(self, address: str) -> int | None:
        call = self._leadership.channel(address).unary_unary(Rpc.GET_CLUSTER_INFO)
        try:
            response: bytes = await call(b"", timeout=_APPLIED_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return None
        return pb.ClusterInfo.FromString(response).applied_index

    async def _own_rows(self, table: str, namespace: str) -> list[Row]:
        match table:
            case "members":
                return self._member_rows()
            case "consumers":
                return list(islice(self._consumer_rows(namespace), _MAX_CONSUMER_ROWS))
            case _:
                return await self._lease_rows()

    def _member_rows(self) -> list[Row]:
        status, reader = self._host.status(), self._state.reader()
        if status is None or reader is None:
            return []
        rows: list[Row] = []
        is_leader, readers = status.role is Role.LEADER, self._registry.readers()
        for member in sorted(status.membership.members, key=lambda item: item.name):
            role = "reader" if member.name in readers else "learner"
            if member.id in status.membership.voters:
                role = "leader" if member.id == status.leader else "follower"
            report = self._reports.of(member.name)
            matched = status.match.get(member.id) if is_leader else None
            own = member.name == self._name
            if own:
                matched = status.last_index
            addresses = reader.member(member.name)
            rows.append(
                {
                    "id": member.name,
                    "role": role,
                    "term": status.term,
                    "match_index": matched,
                    "lag_entries": None if matched is None else max(0, status.last_index - matched),
                    "peer_address": member.address,
                    "service_address": addresses.service_address if addresses else None,
                    "sql_address": addresses.sql_address if addresses else None,
                    "metrics_address": addresses.metrics_address if addresses else None,
                    "version": self._upgrade.releases.get(member.name)
                    or (addresses.version if addresses else None)
                    or None,
                    "state": None if report is None else report.state or None,
                }
            )
        return rows

    def _consumer_rows(self, wanted: str) -> Iterable[Row]:
        """Yield a row per consumer and namespace. Consumers with the most namespaces come last."""
        return (
            {
                "name": consumer.name,
                "namespace": namespace,
                "credit": consumer.credit,
                "leases": len(consumer.held),
                "draining": consumer.draining,
                "long_attempt_seconds": long_attempts_s.get(namespace),
            }
            for consumer in sorted(
                self._dispatcher.consumers, key=lambda item: sum(map(len, item.namespaces.matches.values()))
            )
            for long_attempts_s in (consumer.find_long_attempts(),)
            for namespace in consumer.namespaces.select(wanted)
        )

    async def _lease_rows(self) -> list[Row]:
        leases = self._dispatcher.oldest_leases(_MAX_LEASES)
        return [row async for lease in TimeSliced(leases) if (row := self._build_lease_row(lease))]

    def _build_lease_row(self, lease: TaskLease) -> Row | None:
        """Return the row of `lease`, or None if the lease has ended."""
        reader = self._state.reader()
        task = None if reader is None else reader.task_at(lease.task_key, with_payload=False)
        if task is None or task.state is not State.LEASED or task.lease_token != lease.token:
            return None
        return {
            "namespace": task.namespace,
            "task_id": task.id,
            "deliver_at": task.deliver_at_us,
            "owner": task.lease_owner,
            "lease_until": task.lease_until_us,
            "lease_token": task.lease_token,
            "attempts": task.attempts,
            "connected": lease.consumer is not None,
        }

    def _metrics(self) -> Iterable[Row]:
        for metric in REGISTRY.collect():
            for sample in metric.samples:
                yield {
                    "peer": self._name,
                    "name": sample.name,
                    "labels": json.dumps(sample.labels, separators=(", ", ": "), sort_keys=True),
                    "value": sample.value,
                    "help": metric.documentation,
                }
