"""Applies the commands that configure a namespace or the cluster."""

from __future__ import annotations

import json

from z4sql.tasks.errors import InvalidTask, RequestIdReused
from z4sql.tasks.tables.namespaces import (
    FIELD_NAMES,
    STORED_NAMES,
    NamespaceSettings,
    decode_settings,
    encode_settings,
)
from z4sql.tasks.tables.quotas import check_quota_result

_CONFLICT = 2


def settings_result(settings: NamespaceSettings | InvalidTask | None) -> bytes:
    """Encode the result of a change of namespace settings.

    The result is the byte 1 followed by the new settings, or 0 followed by the validation error. If
    ``settings`` is None, it is the byte 2, which means that the request ID was used for a different request.
    """
    if settings is None:
        return bytes((_CONFLICT,))
    if isinstance(settings, InvalidTask):
        return (
            b"\0" + json.dumps([STORED_NAMES.get(settings.field, settings.field), settings.problem]).encode()
        )
    return b"\1" + encode_settings(settings)


def settings_outcome(result: bytes) -> NamespaceSettings:
    """Decode the result of a settings change, and return the settings immediately after the change.

    Raises:
        InvalidTask: If the change contradicted the existing settings.
        RequestIdReused: If the request ID was already used for a different request.
        QuotaExceeded: If the namespace is new and does not fit into a quota.
    """
    check_quota_result(result)
    if result[0] == _CONFLICT:
        raise RequestIdReused("request_id: already used for a different request; use a new request ID")
    if result[0]:
        return decode_settings(result[1:])
    name, problem = json.loads(result[1:])
    # The stored text is replicated state, so it is reworded here instead of in the state machine.
    raise InvalidTask(
        FIELD_NAMES.get(name, name),
        problem.replace("the least", "the minimum").replace("the greatest", "the maximum"),
    )
