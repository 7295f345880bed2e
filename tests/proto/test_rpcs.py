"""The RPC declarations agree with the protobuf descriptors and with the rules that apply to all RPCs."""

import re
from collections.abc import Iterator
from pathlib import Path

import pytest
from google.protobuf.descriptor import Descriptor

from z4sql.proto import z4_pb2 as pb
from z4sql.proto.rpcs import Idempotency, Rpc
from z4sql.server.rpc.audit_events import build_event
from z4sql.server.rpc.redaction import redact_response

METHODS = {
    f"/{service.full_name}/{method.name}": method
    for service in pb.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
NAMESPACE_FIELDS = {"namespace", "namespaces", "queue"}
KEY_FIELDS = {"key", "lease", "name", "prefix"}
FILTER_FIELDS = {Rpc.GET_ROWS: {"namespaces"}}
"""Fields that need no permission, because they only remove rows that the checked fields have selected."""


def list_string_fields(message: Descriptor) -> Iterator[str]:
    """Yield the dotted paths of all string fields, except for those of maps."""
    for field in message.fields:
        if field.type == field.TYPE_STRING:
            yield field.name
        elif field.message_type is not None and not field.message_type.GetOptions().map_entry:
            yield from (f"{field.name}.{inner}" for inner in list_string_fields(field.message_type))


def test_every_rpc_of_the_proto_file_is_declared_once_under_its_own_name() -> None:
    expected = {
        re.sub(r"(?<!^)(?=[A-Z])", "_", method.name).upper(): path for path, method in METHODS.items()
    }
    assert len(expected) == len(METHODS)
    assert dict(Rpc.__members__) == expected


@pytest.mark.parametrize("rpc", [rpc for rpc in Rpc if rpc.declaration.role not in (None, "admin")])
def test_scope_includes_every_request_field_that_names_a_namespace_or_key(rpc: Rpc) -> None:
    """The permission check of each RPC covers every request field that names a namespace or a key.

    If a field were omitted, a restricted user could use it to access data without permission.
    """
    declaration, method = rpc.declaration, METHODS[rpc]
    if method.containing_service.name == "KeyValue":
        names, declared, others = (
            KEY_FIELDS,
            {*declaration.keys, declaration.key_prefix},
            declaration.namespaces,
        )
    else:
        names, declared, others = (
            NAMESPACE_FIELDS,
            {declaration.namespaces},
            declaration.keys or declaration.key_prefix,
        )
    found = {path for path in list_string_fields(method.input_type) if path.rpartition(".")[2] in names}
    assert declared - {None} == found - FILTER_FIELDS.get(rpc, set())
    assert not others
    assert not (declaration.keys and declaration.key_prefix), "the guard reads only one of them"
    assert method.server_streaming or not declaration.first_message_only


def test_every_write_is_audited_unless_it_creates_delivers_or_renews() -> None:
    unaudited = {
        rpc
        for rpc in Rpc
        if rpc.declaration.idempotency is not Idempotency.READ_ONLY
        and rpc.declaration.audit is None
        and rpc.declaration.role != "consume"
        and not rpc.name.startswith(("CREATE_TASK", "PUSH"))
    }
    assert unaudited == {Rpc.KEEP_LEASE, Rpc.REGISTER_MEMBER, Rpc.REPORT_MEMBER}


@pytest.mark.parametrize("rpc", Rpc)
def test_declared_rules_can_be_applied(rpc: Rpc) -> None:
    declaration = rpc.declaration
    if declaration.role in (None, "read"):
        assert declaration.idempotency is Idempotency.READ_ONLY
    if declaration.idempotency is Idempotency.WITH_REQUEST_ID and rpc is not Rpc.PROPOSE_TO_SHARD:
        request = METHODS[rpc].input_type
        assert {"request_id", "session", "start"} & set(request.fields_by_name)
    assert (build_event(declaration, b"", None) is None) == (declaration.audit is None)
    assert declaration.audit or not declaration.audit_aggregated
    if declaration.redacted:
        assert not METHODS[rpc].server_streaming, "streams are not redacted"
        redact_response(rpc, b"", b"")


def test_no_other_module_spells_out_the_path_of_an_rpc() -> None:
    package = Path(pb.__file__).parents[1]
    found = [
        str(file)
        for file in package.rglob("*.py")
        if file.parent.name != "proto" and re.search(r'"/z4\.\w+/[\w{]', file.read_text())
    ]
    assert found == []
