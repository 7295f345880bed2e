from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class Request(_message.Message):
    __slots__ = ("write", "get", "scan", "change", "info", "cluster_id")
    WRITE_FIELD_NUMBER: _ClassVar[int]
    GET_FIELD_NUMBER: _ClassVar[int]
    SCAN_FIELD_NUMBER: _ClassVar[int]
    CHANGE_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    write: Command
    get: Get
    scan: Scan
    change: ChangeMembers
    info: AskInfo
    cluster_id: str
    def __init__(self, write: _Optional[_Union[Command, _Mapping]] = ..., get: _Optional[_Union[Get, _Mapping]] = ..., scan: _Optional[_Union[Scan, _Mapping]] = ..., change: _Optional[_Union[ChangeMembers, _Mapping]] = ..., info: _Optional[_Union[AskInfo, _Mapping]] = ..., cluster_id: _Optional[str] = ...) -> None: ...

class Response(_message.Message):
    __slots__ = ("result", "items", "info", "done", "changes", "failure", "cluster_id")
    RESULT_FIELD_NUMBER: _ClassVar[int]
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    INFO_FIELD_NUMBER: _ClassVar[int]
    DONE_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    FAILURE_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    result: WriteResult
    items: Items
    info: Info
    done: Done
    changes: Changes
    failure: Failure
    cluster_id: str
    def __init__(self, result: _Optional[_Union[WriteResult, _Mapping]] = ..., items: _Optional[_Union[Items, _Mapping]] = ..., info: _Optional[_Union[Info, _Mapping]] = ..., done: _Optional[_Union[Done, _Mapping]] = ..., changes: _Optional[_Union[Changes, _Mapping]] = ..., failure: _Optional[_Union[Failure, _Mapping]] = ..., cluster_id: _Optional[str] = ...) -> None: ...

class Command(_message.Message):
    __slots__ = ("stamp_us", "request_id", "scope_request_id", "bound_reads", "max_store_bytes", "set", "delete", "sweep", "batch", "lease", "end_lease", "set_quota")
    STAMP_US_FIELD_NUMBER: _ClassVar[int]
    REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    SCOPE_REQUEST_ID_FIELD_NUMBER: _ClassVar[int]
    BOUND_READS_FIELD_NUMBER: _ClassVar[int]
    MAX_STORE_BYTES_FIELD_NUMBER: _ClassVar[int]
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    SWEEP_FIELD_NUMBER: _ClassVar[int]
    BATCH_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    END_LEASE_FIELD_NUMBER: _ClassVar[int]
    SET_QUOTA_FIELD_NUMBER: _ClassVar[int]
    stamp_us: int
    request_id: bytes
    scope_request_id: bool
    bound_reads: bool
    max_store_bytes: int
    set: Set
    delete: Delete
    sweep: Sweep
    batch: Batch
    lease: Lease
    end_lease: EndLease
    set_quota: SetQuota
    def __init__(self, stamp_us: _Optional[int] = ..., request_id: _Optional[bytes] = ..., scope_request_id: _Optional[bool] = ..., bound_reads: _Optional[bool] = ..., max_store_bytes: _Optional[int] = ..., set: _Optional[_Union[Set, _Mapping]] = ..., delete: _Optional[_Union[Delete, _Mapping]] = ..., sweep: _Optional[_Union[Sweep, _Mapping]] = ..., batch: _Optional[_Union[Batch, _Mapping]] = ..., lease: _Optional[_Union[Lease, _Mapping]] = ..., end_lease: _Optional[_Union[EndLease, _Mapping]] = ..., set_quota: _Optional[_Union[SetQuota, _Mapping]] = ...) -> None: ...

class Set(_message.Message):
    __slots__ = ("key", "value", "ttl_ms", "expected_value", "expected_version", "lease")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VALUE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    ttl_ms: int
    expected_value: bytes
    expected_version: int
    lease: bytes
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ..., expected_value: _Optional[bytes] = ..., expected_version: _Optional[int] = ..., lease: _Optional[bytes] = ...) -> None: ...

class Delete(_message.Message):
    __slots__ = ("key", "expected_value", "expected_version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VALUE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    expected_value: bytes
    expected_version: int
    def __init__(self, key: _Optional[bytes] = ..., expected_value: _Optional[bytes] = ..., expected_version: _Optional[int] = ...) -> None: ...

class Batch(_message.Message):
    __slots__ = ("operations", "conditions")
    OPERATIONS_FIELD_NUMBER: _ClassVar[int]
    CONDITIONS_FIELD_NUMBER: _ClassVar[int]
    operations: _containers.RepeatedCompositeFieldContainer[Operation]
    conditions: _containers.RepeatedCompositeFieldContainer[Condition]
    def __init__(self, operations: _Optional[_Iterable[_Union[Operation, _Mapping]]] = ..., conditions: _Optional[_Iterable[_Union[Condition, _Mapping]]] = ...) -> None: ...

class Operation(_message.Message):
    __slots__ = ("set", "delete")
    SET_FIELD_NUMBER: _ClassVar[int]
    DELETE_FIELD_NUMBER: _ClassVar[int]
    set: Set
    delete: Delete
    def __init__(self, set: _Optional[_Union[Set, _Mapping]] = ..., delete: _Optional[_Union[Delete, _Mapping]] = ...) -> None: ...

class Condition(_message.Message):
    __slots__ = ("key", "expected_value", "expected_version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VALUE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    expected_value: bytes
    expected_version: int
    def __init__(self, key: _Optional[bytes] = ..., expected_value: _Optional[bytes] = ..., expected_version: _Optional[int] = ...) -> None: ...

class Lease(_message.Message):
    __slots__ = ("name", "ttl_ms")
    NAME_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    ttl_ms: int
    def __init__(self, name: _Optional[bytes] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class EndLease(_message.Message):
    __slots__ = ("name",)
    NAME_FIELD_NUMBER: _ClassVar[int]
    name: bytes
    def __init__(self, name: _Optional[bytes] = ...) -> None: ...

class Sweep(_message.Message):
    __slots__ = ("limit",)
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    limit: int
    def __init__(self, limit: _Optional[int] = ...) -> None: ...

class SetQuota(_message.Message):
    __slots__ = ("prefix", "max_keys", "max_key_bytes")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    MAX_KEYS_FIELD_NUMBER: _ClassVar[int]
    MAX_KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    max_keys: int
    max_key_bytes: int
    def __init__(self, prefix: _Optional[bytes] = ..., max_keys: _Optional[int] = ..., max_key_bytes: _Optional[int] = ...) -> None: ...

class Quota(_message.Message):
    __slots__ = ("prefix", "max_keys", "max_key_bytes", "used_keys", "used_key_bytes", "cursor")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    MAX_KEYS_FIELD_NUMBER: _ClassVar[int]
    MAX_KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    USED_KEYS_FIELD_NUMBER: _ClassVar[int]
    USED_KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    CURSOR_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    max_keys: int
    max_key_bytes: int
    used_keys: int
    used_key_bytes: int
    cursor: bytes
    def __init__(self, prefix: _Optional[bytes] = ..., max_keys: _Optional[int] = ..., max_key_bytes: _Optional[int] = ..., used_keys: _Optional[int] = ..., used_key_bytes: _Optional[int] = ..., cursor: _Optional[bytes] = ...) -> None: ...

class Excess(_message.Message):
    __slots__ = ("prefix", "name", "limit", "used", "added")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    USED_FIELD_NUMBER: _ClassVar[int]
    ADDED_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    name: str
    limit: int
    used: int
    added: int
    def __init__(self, prefix: _Optional[bytes] = ..., name: _Optional[str] = ..., limit: _Optional[int] = ..., used: _Optional[int] = ..., added: _Optional[int] = ...) -> None: ...

class WriteResult(_message.Message):
    __slots__ = ("done", "version", "index", "failed_condition", "missing_lease", "reused", "checksum", "too_large", "excess")
    DONE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    FAILED_CONDITION_FIELD_NUMBER: _ClassVar[int]
    MISSING_LEASE_FIELD_NUMBER: _ClassVar[int]
    REUSED_FIELD_NUMBER: _ClassVar[int]
    CHECKSUM_FIELD_NUMBER: _ClassVar[int]
    TOO_LARGE_FIELD_NUMBER: _ClassVar[int]
    EXCESS_FIELD_NUMBER: _ClassVar[int]
    done: bool
    version: int
    index: int
    failed_condition: int
    missing_lease: bytes
    reused: bool
    checksum: int
    too_large: bool
    excess: Excess
    def __init__(self, done: _Optional[bool] = ..., version: _Optional[int] = ..., index: _Optional[int] = ..., failed_condition: _Optional[int] = ..., missing_lease: _Optional[bytes] = ..., reused: _Optional[bool] = ..., checksum: _Optional[int] = ..., too_large: _Optional[bool] = ..., excess: _Optional[_Union[Excess, _Mapping]] = ...) -> None: ...

class Get(_message.Message):
    __slots__ = ("key", "stale")
    KEY_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    stale: bool
    def __init__(self, key: _Optional[bytes] = ..., stale: _Optional[bool] = ...) -> None: ...

class Scan(_message.Message):
    __slots__ = ("prefix", "limit", "after", "stale")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    STALE_FIELD_NUMBER: _ClassVar[int]
    prefix: bytes
    limit: int
    after: bytes
    stale: bool
    def __init__(self, prefix: _Optional[bytes] = ..., limit: _Optional[int] = ..., after: _Optional[bytes] = ..., stale: _Optional[bool] = ...) -> None: ...

class Item(_message.Message):
    __slots__ = ("key", "value", "version", "expiry_us", "lease", "lease_number", "ttl_ms")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    EXPIRY_US_FIELD_NUMBER: _ClassVar[int]
    LEASE_FIELD_NUMBER: _ClassVar[int]
    LEASE_NUMBER_FIELD_NUMBER: _ClassVar[int]
    TTL_MS_FIELD_NUMBER: _ClassVar[int]
    key: bytes
    value: bytes
    version: int
    expiry_us: int
    lease: bytes
    lease_number: int
    ttl_ms: int
    def __init__(self, key: _Optional[bytes] = ..., value: _Optional[bytes] = ..., version: _Optional[int] = ..., expiry_us: _Optional[int] = ..., lease: _Optional[bytes] = ..., lease_number: _Optional[int] = ..., ttl_ms: _Optional[int] = ...) -> None: ...

class Items(_message.Message):
    __slots__ = ("items", "more", "index")
    ITEMS_FIELD_NUMBER: _ClassVar[int]
    MORE_FIELD_NUMBER: _ClassVar[int]
    INDEX_FIELD_NUMBER: _ClassVar[int]
    items: _containers.RepeatedCompositeFieldContainer[Item]
    more: bool
    index: int
    def __init__(self, items: _Optional[_Iterable[_Union[Item, _Mapping]]] = ..., more: _Optional[bool] = ..., index: _Optional[int] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("from_index", "prefix", "cluster_id")
    FROM_INDEX_FIELD_NUMBER: _ClassVar[int]
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    CLUSTER_ID_FIELD_NUMBER: _ClassVar[int]
    from_index: int
    prefix: bytes
    cluster_id: str
    def __init__(self, from_index: _Optional[int] = ..., prefix: _Optional[bytes] = ..., cluster_id: _Optional[str] = ...) -> None: ...

class Change(_message.Message):
    __slots__ = ("index", "version", "kind", "key", "value")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    KIND_FIELD_NUMBER: _ClassVar[int]
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    index: int
    version: int
    kind: str
    key: bytes
    value: bytes
    def __init__(self, index: _Optional[int] = ..., version: _Optional[int] = ..., kind: _Optional[str] = ..., key: _Optional[bytes] = ..., value: _Optional[bytes] = ...) -> None: ...

class Changes(_message.Message):
    __slots__ = ("index", "changes")
    INDEX_FIELD_NUMBER: _ClassVar[int]
    CHANGES_FIELD_NUMBER: _ClassVar[int]
    index: int
    changes: _containers.RepeatedCompositeFieldContainer[Change]
    def __init__(self, index: _Optional[int] = ..., changes: _Optional[_Iterable[_Union[Change, _Mapping]]] = ...) -> None: ...

class ChangeMembers(_message.Message):
    __slots__ = ("action", "name", "address")
    ACTION_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    action: str
    name: str
    address: str
    def __init__(self, action: _Optional[str] = ..., name: _Optional[str] = ..., address: _Optional[str] = ...) -> None: ...

class AskInfo(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Info(_message.Message):
    __slots__ = ("id", "name", "leader_id", "term", "applied", "peers")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    LEADER_ID_FIELD_NUMBER: _ClassVar[int]
    TERM_FIELD_NUMBER: _ClassVar[int]
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    PEERS_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    leader_id: int
    term: int
    applied: int
    peers: _containers.RepeatedCompositeFieldContainer[Peer]
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., leader_id: _Optional[int] = ..., term: _Optional[int] = ..., applied: _Optional[int] = ..., peers: _Optional[_Iterable[_Union[Peer, _Mapping]]] = ...) -> None: ...

class Peer(_message.Message):
    __slots__ = ("id", "name", "address", "voter")
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    VOTER_FIELD_NUMBER: _ClassVar[int]
    id: int
    name: str
    address: str
    voter: bool
    def __init__(self, id: _Optional[int] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., voter: _Optional[bool] = ...) -> None: ...

class Done(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class Failure(_message.Message):
    __slots__ = ("kind", "detail")
    KIND_FIELD_NUMBER: _ClassVar[int]
    DETAIL_FIELD_NUMBER: _ClassVar[int]
    kind: str
    detail: str
    def __init__(self, kind: _Optional[str] = ..., detail: _Optional[str] = ...) -> None: ...

class Position(_message.Message):
    __slots__ = ("applied", "clock_us", "version", "dropped_version", "dropped_index", "changes_bytes", "requests", "items_bytes", "leases", "bound_reads")
    APPLIED_FIELD_NUMBER: _ClassVar[int]
    CLOCK_US_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    DROPPED_VERSION_FIELD_NUMBER: _ClassVar[int]
    DROPPED_INDEX_FIELD_NUMBER: _ClassVar[int]
    CHANGES_BYTES_FIELD_NUMBER: _ClassVar[int]
    REQUESTS_FIELD_NUMBER: _ClassVar[int]
    ITEMS_BYTES_FIELD_NUMBER: _ClassVar[int]
    LEASES_FIELD_NUMBER: _ClassVar[int]
    BOUND_READS_FIELD_NUMBER: _ClassVar[int]
    applied: int
    clock_us: int
    version: int
    dropped_version: int
    dropped_index: int
    changes_bytes: int
    requests: int
    items_bytes: int
    leases: int
    bound_reads: bool
    def __init__(self, applied: _Optional[int] = ..., clock_us: _Optional[int] = ..., version: _Optional[int] = ..., dropped_version: _Optional[int] = ..., dropped_index: _Optional[int] = ..., changes_bytes: _Optional[int] = ..., requests: _Optional[int] = ..., items_bytes: _Optional[int] = ..., leases: _Optional[int] = ..., bound_reads: _Optional[bool] = ...) -> None: ...

class KeptLease(_message.Message):
    __slots__ = ("number", "expiry_us")
    NUMBER_FIELD_NUMBER: _ClassVar[int]
    EXPIRY_US_FIELD_NUMBER: _ClassVar[int]
    number: int
    expiry_us: int
    def __init__(self, number: _Optional[int] = ..., expiry_us: _Optional[int] = ...) -> None: ...
