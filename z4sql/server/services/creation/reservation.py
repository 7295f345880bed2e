"""What a large request to create tasks holds on the leader while it is being committed."""

from z4sql.proto import z4_pb2 as pb
from z4sql.server.rpc.errors import CallError
from z4sql.server.services.creation.admission import Admission
from z4sql.server.services.creation.resends import Resends


class LogReservation:
    """The capacity of the log and the entry in `Resends` that one request holds.

    A small request holds neither, and has no reservation.
    """

    __slots__ = ("_admission", "_charged_us", "_client", "_resend_key", "_resends")

    def __init__(self, client: str, admission: Admission, resends: Resends) -> None:
        self._client = client
        self._admission = admission
        self._resends = resends

        self._charged_us = 0
        self._resend_key = b""

    def charge(self, cost_us: int) -> None:
        """Count the cost of replicating the request against its client until `release`."""
        self._charged_us = cost_us
        self._admission.on_proposed(self._client, cost_us)

    def claim_resends(self, key: bytes) -> bool:
        """Let resent copies of the batch wait for `release`. Return False if it is itself such a copy."""
        if not self._resends.begin(key):
            return False

        self._resend_key = key
        return True

    def release(self, result: pb.CreateTasksResponse | CallError) -> None:
        """Pass `result` to the resent copies, and free the capacity. A second call has no effect."""
        if key := self._resend_key:
            self._resend_key = b""
            self._resends.finish(key, result)

        if charged_us := self._charged_us:
            self._charged_us = 0
            self._admission.on_completed(self._client, charged_us)
