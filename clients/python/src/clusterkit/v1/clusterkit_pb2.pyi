from google.protobuf.internal import containers as _containers
from google.protobuf.internal import enum_type_wrapper as _enum_type_wrapper
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from typing import ClassVar as _ClassVar, Iterable as _Iterable, Mapping as _Mapping, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class NodeStatus(int, metaclass=_enum_type_wrapper.EnumTypeWrapper):
    __slots__ = ()
    NODE_STATUS_UNSPECIFIED: _ClassVar[NodeStatus]
    NODE_STATUS_JOINING: _ClassVar[NodeStatus]
    NODE_STATUS_ACTIVE: _ClassVar[NodeStatus]
    NODE_STATUS_DRAINING: _ClassVar[NodeStatus]
    NODE_STATUS_DOWN: _ClassVar[NodeStatus]
NODE_STATUS_UNSPECIFIED: NodeStatus
NODE_STATUS_JOINING: NodeStatus
NODE_STATUS_ACTIVE: NodeStatus
NODE_STATUS_DRAINING: NodeStatus
NODE_STATUS_DOWN: NodeStatus

class Topology(_message.Message):
    __slots__ = ("cluster", "name", "generation", "epoch", "replication_factor", "hash", "nodes", "rows")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    REPLICATION_FACTOR_FIELD_NUMBER: _ClassVar[int]
    HASH_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    name: str
    generation: int
    epoch: int
    replication_factor: int
    hash: Hash
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    rows: _containers.RepeatedCompositeFieldContainer[Row]
    def __init__(self, cluster: _Optional[str] = ..., name: _Optional[str] = ..., generation: _Optional[int] = ..., epoch: _Optional[int] = ..., replication_factor: _Optional[int] = ..., hash: _Optional[_Union[Hash, _Mapping]] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., rows: _Optional[_Iterable[_Union[Row, _Mapping]]] = ...) -> None: ...

class TopologyDelta(_message.Message):
    __slots__ = ("cluster", "base_epoch", "epoch", "nodes", "removed", "rows")
    CLUSTER_FIELD_NUMBER: _ClassVar[int]
    BASE_EPOCH_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    REMOVED_FIELD_NUMBER: _ClassVar[int]
    ROWS_FIELD_NUMBER: _ClassVar[int]
    cluster: str
    base_epoch: int
    epoch: int
    nodes: _containers.RepeatedCompositeFieldContainer[Node]
    removed: _containers.RepeatedScalarFieldContainer[int]
    rows: _containers.RepeatedCompositeFieldContainer[Row]
    def __init__(self, cluster: _Optional[str] = ..., base_epoch: _Optional[int] = ..., epoch: _Optional[int] = ..., nodes: _Optional[_Iterable[_Union[Node, _Mapping]]] = ..., removed: _Optional[_Iterable[int]] = ..., rows: _Optional[_Iterable[_Union[Row, _Mapping]]] = ...) -> None: ...

class Hash(_message.Message):
    __slots__ = ("algorithm", "encoding", "reduce", "seed", "partition_count")
    ALGORITHM_FIELD_NUMBER: _ClassVar[int]
    ENCODING_FIELD_NUMBER: _ClassVar[int]
    REDUCE_FIELD_NUMBER: _ClassVar[int]
    SEED_FIELD_NUMBER: _ClassVar[int]
    PARTITION_COUNT_FIELD_NUMBER: _ClassVar[int]
    algorithm: str
    encoding: str
    reduce: str
    seed: int
    partition_count: int
    def __init__(self, algorithm: _Optional[str] = ..., encoding: _Optional[str] = ..., reduce: _Optional[str] = ..., seed: _Optional[int] = ..., partition_count: _Optional[int] = ...) -> None: ...

class Node(_message.Message):
    __slots__ = ("raft_id", "id", "name", "address", "services", "zone", "weight", "status", "incarnation")
    class ServicesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    RAFT_ID_FIELD_NUMBER: _ClassVar[int]
    ID_FIELD_NUMBER: _ClassVar[int]
    NAME_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    ZONE_FIELD_NUMBER: _ClassVar[int]
    WEIGHT_FIELD_NUMBER: _ClassVar[int]
    STATUS_FIELD_NUMBER: _ClassVar[int]
    INCARNATION_FIELD_NUMBER: _ClassVar[int]
    raft_id: int
    id: str
    name: str
    address: str
    services: _containers.ScalarMap[str, str]
    zone: str
    weight: int
    status: NodeStatus
    incarnation: int
    def __init__(self, raft_id: _Optional[int] = ..., id: _Optional[str] = ..., name: _Optional[str] = ..., address: _Optional[str] = ..., services: _Optional[_Mapping[str, str]] = ..., zone: _Optional[str] = ..., weight: _Optional[int] = ..., status: _Optional[_Union[NodeStatus, str]] = ..., incarnation: _Optional[int] = ...) -> None: ...

class Row(_message.Message):
    __slots__ = ("partition", "epoch", "primary", "replicas", "behind", "joining")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    PRIMARY_FIELD_NUMBER: _ClassVar[int]
    REPLICAS_FIELD_NUMBER: _ClassVar[int]
    BEHIND_FIELD_NUMBER: _ClassVar[int]
    JOINING_FIELD_NUMBER: _ClassVar[int]
    partition: int
    epoch: int
    primary: int
    replicas: _containers.RepeatedScalarFieldContainer[int]
    behind: _containers.RepeatedScalarFieldContainer[int]
    joining: _containers.RepeatedScalarFieldContainer[int]
    def __init__(self, partition: _Optional[int] = ..., epoch: _Optional[int] = ..., primary: _Optional[int] = ..., replicas: _Optional[_Iterable[int]] = ..., behind: _Optional[_Iterable[int]] = ..., joining: _Optional[_Iterable[int]] = ...) -> None: ...

class GetTopologyRequest(_message.Message):
    __slots__ = ("known_epoch",)
    KNOWN_EPOCH_FIELD_NUMBER: _ClassVar[int]
    known_epoch: int
    def __init__(self, known_epoch: _Optional[int] = ...) -> None: ...

class GetTopologyResponse(_message.Message):
    __slots__ = ("topology",)
    TOPOLOGY_FIELD_NUMBER: _ClassVar[int]
    topology: Topology
    def __init__(self, topology: _Optional[_Union[Topology, _Mapping]] = ...) -> None: ...

class WatchRequest(_message.Message):
    __slots__ = ("after_epoch",)
    AFTER_EPOCH_FIELD_NUMBER: _ClassVar[int]
    after_epoch: int
    def __init__(self, after_epoch: _Optional[int] = ...) -> None: ...

class WatchResponse(_message.Message):
    __slots__ = ("topology", "delta")
    TOPOLOGY_FIELD_NUMBER: _ClassVar[int]
    DELTA_FIELD_NUMBER: _ClassVar[int]
    topology: Topology
    delta: TopologyDelta
    def __init__(self, topology: _Optional[_Union[Topology, _Mapping]] = ..., delta: _Optional[_Union[TopologyDelta, _Mapping]] = ...) -> None: ...

class LocateRequest(_message.Message):
    __slots__ = ("key", "key_bytes", "partition")
    KEY_FIELD_NUMBER: _ClassVar[int]
    KEY_BYTES_FIELD_NUMBER: _ClassVar[int]
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    key: str
    key_bytes: bytes
    partition: int
    def __init__(self, key: _Optional[str] = ..., key_bytes: _Optional[bytes] = ..., partition: _Optional[int] = ...) -> None: ...

class LocateResponse(_message.Message):
    __slots__ = ("partition", "epoch", "holders")
    PARTITION_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    HOLDERS_FIELD_NUMBER: _ClassVar[int]
    partition: int
    epoch: int
    holders: _containers.RepeatedCompositeFieldContainer[Holder]
    def __init__(self, partition: _Optional[int] = ..., epoch: _Optional[int] = ..., holders: _Optional[_Iterable[_Union[Holder, _Mapping]]] = ...) -> None: ...

class Holder(_message.Message):
    __slots__ = ("node", "role", "address", "services")
    class ServicesEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: str
        def __init__(self, key: _Optional[str] = ..., value: _Optional[str] = ...) -> None: ...
    NODE_FIELD_NUMBER: _ClassVar[int]
    ROLE_FIELD_NUMBER: _ClassVar[int]
    ADDRESS_FIELD_NUMBER: _ClassVar[int]
    SERVICES_FIELD_NUMBER: _ClassVar[int]
    node: str
    role: str
    address: str
    services: _containers.ScalarMap[str, str]
    def __init__(self, node: _Optional[str] = ..., role: _Optional[str] = ..., address: _Optional[str] = ..., services: _Optional[_Mapping[str, str]] = ...) -> None: ...

class GetStatusRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetStatusResponse(_message.Message):
    __slots__ = ("state", "since", "text", "next", "partitions", "nodes", "may_fail", "quorum", "leader", "epoch")
    STATE_FIELD_NUMBER: _ClassVar[int]
    SINCE_FIELD_NUMBER: _ClassVar[int]
    TEXT_FIELD_NUMBER: _ClassVar[int]
    NEXT_FIELD_NUMBER: _ClassVar[int]
    PARTITIONS_FIELD_NUMBER: _ClassVar[int]
    NODES_FIELD_NUMBER: _ClassVar[int]
    MAY_FAIL_FIELD_NUMBER: _ClassVar[int]
    QUORUM_FIELD_NUMBER: _ClassVar[int]
    LEADER_FIELD_NUMBER: _ClassVar[int]
    EPOCH_FIELD_NUMBER: _ClassVar[int]
    state: str
    since: str
    text: str
    next: str
    partitions: PartitionTotals
    nodes: NodeTotals
    may_fail: FaultTolerance
    quorum: Quorum
    leader: str
    epoch: int
    def __init__(self, state: _Optional[str] = ..., since: _Optional[str] = ..., text: _Optional[str] = ..., next: _Optional[str] = ..., partitions: _Optional[_Union[PartitionTotals, _Mapping]] = ..., nodes: _Optional[_Union[NodeTotals, _Mapping]] = ..., may_fail: _Optional[_Union[FaultTolerance, _Mapping]] = ..., quorum: _Optional[_Union[Quorum, _Mapping]] = ..., leader: _Optional[str] = ..., epoch: _Optional[int] = ...) -> None: ...

class PartitionTotals(_message.Message):
    __slots__ = ("total", "full", "wanted", "short", "unserved", "read_only")
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    FULL_FIELD_NUMBER: _ClassVar[int]
    WANTED_FIELD_NUMBER: _ClassVar[int]
    SHORT_FIELD_NUMBER: _ClassVar[int]
    UNSERVED_FIELD_NUMBER: _ClassVar[int]
    READ_ONLY_FIELD_NUMBER: _ClassVar[int]
    total: int
    full: int
    wanted: int
    short: int
    unserved: int
    read_only: int
    def __init__(self, total: _Optional[int] = ..., full: _Optional[int] = ..., wanted: _Optional[int] = ..., short: _Optional[int] = ..., unserved: _Optional[int] = ..., read_only: _Optional[int] = ...) -> None: ...

class NodeTotals(_message.Message):
    __slots__ = ("total", "up", "zones")
    TOTAL_FIELD_NUMBER: _ClassVar[int]
    UP_FIELD_NUMBER: _ClassVar[int]
    ZONES_FIELD_NUMBER: _ClassVar[int]
    total: int
    up: int
    zones: int
    def __init__(self, total: _Optional[int] = ..., up: _Optional[int] = ..., zones: _Optional[int] = ...) -> None: ...

class FaultTolerance(_message.Message):
    __slots__ = ("nodes", "limited_by")
    NODES_FIELD_NUMBER: _ClassVar[int]
    LIMITED_BY_FIELD_NUMBER: _ClassVar[int]
    nodes: int
    limited_by: str
    def __init__(self, nodes: _Optional[int] = ..., limited_by: _Optional[str] = ...) -> None: ...

class Quorum(_message.Message):
    __slots__ = ("ok", "voters", "up", "standbys")
    OK_FIELD_NUMBER: _ClassVar[int]
    VOTERS_FIELD_NUMBER: _ClassVar[int]
    UP_FIELD_NUMBER: _ClassVar[int]
    STANDBYS_FIELD_NUMBER: _ClassVar[int]
    ok: bool
    voters: _containers.RepeatedScalarFieldContainer[str]
    up: int
    standbys: _containers.RepeatedScalarFieldContainer[str]
    def __init__(self, ok: bool = ..., voters: _Optional[_Iterable[str]] = ..., up: _Optional[int] = ..., standbys: _Optional[_Iterable[str]] = ...) -> None: ...

class GetDataRequest(_message.Message):
    __slots__ = ("key", "consistent")
    KEY_FIELD_NUMBER: _ClassVar[int]
    CONSISTENT_FIELD_NUMBER: _ClassVar[int]
    key: str
    consistent: bool
    def __init__(self, key: _Optional[str] = ..., consistent: bool = ...) -> None: ...

class GetDataResponse(_message.Message):
    __slots__ = ("value", "version")
    VALUE_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    value: bytes
    version: int
    def __init__(self, value: _Optional[bytes] = ..., version: _Optional[int] = ...) -> None: ...

class PutDataRequest(_message.Message):
    __slots__ = ("key", "value", "expected_version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VALUE_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    key: str
    value: bytes
    expected_version: int
    def __init__(self, key: _Optional[str] = ..., value: _Optional[bytes] = ..., expected_version: _Optional[int] = ...) -> None: ...

class PutDataResponse(_message.Message):
    __slots__ = ("version",)
    VERSION_FIELD_NUMBER: _ClassVar[int]
    version: int
    def __init__(self, version: _Optional[int] = ...) -> None: ...

class DeleteDataRequest(_message.Message):
    __slots__ = ("key", "expected_version")
    KEY_FIELD_NUMBER: _ClassVar[int]
    EXPECTED_VERSION_FIELD_NUMBER: _ClassVar[int]
    key: str
    expected_version: int
    def __init__(self, key: _Optional[str] = ..., expected_version: _Optional[int] = ...) -> None: ...

class DeleteDataResponse(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListDataRequest(_message.Message):
    __slots__ = ("prefix", "after", "limit")
    PREFIX_FIELD_NUMBER: _ClassVar[int]
    AFTER_FIELD_NUMBER: _ClassVar[int]
    LIMIT_FIELD_NUMBER: _ClassVar[int]
    prefix: str
    after: str
    limit: int
    def __init__(self, prefix: _Optional[str] = ..., after: _Optional[str] = ..., limit: _Optional[int] = ...) -> None: ...

class ListDataResponse(_message.Message):
    __slots__ = ("entries", "has_more")
    ENTRIES_FIELD_NUMBER: _ClassVar[int]
    HAS_MORE_FIELD_NUMBER: _ClassVar[int]
    entries: _containers.RepeatedCompositeFieldContainer[DataKey]
    has_more: bool
    def __init__(self, entries: _Optional[_Iterable[_Union[DataKey, _Mapping]]] = ..., has_more: bool = ...) -> None: ...

class DataKey(_message.Message):
    __slots__ = ("key", "version", "value_bytes")
    KEY_FIELD_NUMBER: _ClassVar[int]
    VERSION_FIELD_NUMBER: _ClassVar[int]
    VALUE_BYTES_FIELD_NUMBER: _ClassVar[int]
    key: str
    version: int
    value_bytes: int
    def __init__(self, key: _Optional[str] = ..., version: _Optional[int] = ..., value_bytes: _Optional[int] = ...) -> None: ...

class PeerMessage(_message.Message):
    __slots__ = ("body",)
    BODY_FIELD_NUMBER: _ClassVar[int]
    body: bytes
    def __init__(self, body: _Optional[bytes] = ...) -> None: ...
