"""Reads and changes the `Archive` records that the cluster stores. This needs no access to an archive."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Final

from z4sql.archive.destination import ArchiveError
from z4sql.archive.paths import is_partial_file
from z4sql.client.connections.connection import ClusterConnection
from z4sql.patterns import WILDCARD, compile_patterns, is_pattern
from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Rpc
from z4sql.urls import strip_credentials

TIMEOUT_S: Final = 30.0


class ArchiveRecords:
    """The namespaces of a cluster, and the record of each one's archive."""

    def __init__(self, connection: ClusterConnection) -> None:
        self._connection = connection

    async def namespaces(self, names: Sequence[str]) -> list[str]:
        """Return `names`, with each pattern replaced by its matches. Without names, return all namespaces."""
        patterns = [name for name in names or [WILDCARD] if is_pattern(name)]
        if not patterns:
            return list(names)

        is_selected = compile_patterns(patterns)
        found = [name for name in names if not is_pattern(name)]
        request = pb.ListNamespacesRequest(linearizable=True)
        while True:
            page = await self._list(request)
            found += (entry.id for entry in page.namespaces if is_selected(entry.id))
            if not page.next_page_token:
                return list(dict.fromkeys(found))
            request.page_token = page.next_page_token

    async def find_patterns(self, names: Sequence[str]) -> list[str]:
        """Return the patterns among `names`. Without names, return those that the user has access to."""
        if names:
            return [name for name in names if is_pattern(name)]
        page = await self._list(pb.ListNamespacesRequest(page_size=1))
        return list(page.granted_patterns)

    async def end(self, namespace: str, location: str, publish: Callable[[pb.Archive], None]) -> bool:
        """Stop archiving a namespace, so that retention no longer waits for the archive.

        Args:
            namespace: The namespace or pattern.
            location: The URL of its archive, without credentials.
            publish: Called in a thread, before the record is deleted, if it names a file to publish.

        Returns:
            False if the namespace was not being archived.

        Raises:
            ArchiveError: If the namespace is archived to another location. That archive is not stopped,
                because retention would then delete the tasks that it has not stored yet.
        """
        archive = await self._get(namespace)
        if not archive.revision:
            return False
        if archive.location != location:
            raise ArchiveError(
                f"namespace {namespace!r} is archived to another location and was not changed; to stop "
                f"that archive, pass --to {archive.location!r}"
            )

        if archive.file:
            await asyncio.to_thread(publish, archive)

        archive.location = ""
        await self._set(archive)
        return True

    async def _list(self, request: pb.ListNamespacesRequest) -> pb.ListNamespacesResponse:
        return await self._connection.call(Rpc.LIST_NAMESPACES, request, pb.ListNamespacesResponse, TIMEOUT_S)

    async def _get(self, namespace: str) -> pb.Archive:
        request = pb.GetArchiveRequest(namespace=namespace)
        archive = await self._connection.call(Rpc.GET_ARCHIVE, request, pb.Archive, TIMEOUT_S)

        # A stored record is untrusted, so it must not name a file outside the namespace's folder.
        archive.location = strip_credentials(archive.location)
        if not is_partial_file(namespace, archive.file):
            archive.file = ""
        return archive

    async def _set(self, archive: pb.Archive) -> pb.Archive:
        request = pb.SetArchiveRequest(archive=archive)
        stored = await self._connection.call(Rpc.SET_ARCHIVE, request, pb.Archive, TIMEOUT_S)

        # The response shows the current record, which another caller may already have replaced.
        archive.revision = stored.revision
        if archive.location and archive != stored:
            raise ArchiveError(f"another caller changed the archive of {archive.namespace!r}; retry later")
        return archive
