"""The audit log tells of every call that takes or changes what others have made."""

from __future__ import annotations

import pytest

from z4sql.access.users import UserRole
from z4sql.rpc.audit_log import _TOLD
from z4sql.rpc.auth import METHODS

pytestmark = pytest.mark.fast

CREATING = {"Push", "PushStream", "KeepLease"}
"""With the methods that are called so. Only batches of new tasks are told, by `AuditLog.created`."""


def test_every_method_that_changes_or_deletes_is_told() -> None:
    changing = {
        path for path, method in METHODS.items() if method.role in (UserRole.PRODUCE, UserRole.OPERATE)
    }
    untold = {path.rpartition("/")[2] for path in changing - _TOLD.keys()}
    assert {name for name in untold if not name.startswith("CreateTask")} == CREATING
