"""Immutable snapshots of the cluster, and routing by them. `_follower` keeps the current one."""

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from enum import Enum
from types import MappingProxyType

from ._errors import TopologyError
from ._hashing import partitioner
from .v1 import clusterkit_pb2 as pb

_LIVE = (pb.NODE_STATUS_JOINING, pb.NODE_STATUS_ACTIVE, pb.NODE_STATUS_DRAINING)


class ReadFrom(Enum):
    """The nodes that may serve a call: the primary, the primary and then in-sync replicas, or all of them in turn."""

    PRIMARY = "primary"
    PRIMARY_FIRST = "primary_first"
    ANY_IN_SYNC = "any_in_sync"


@dataclass(frozen=True, slots=True)
class Node:
    """A member. `address` and the values of `services` are `host:port`."""

    raft_id: int
    id: str
    address: str
    services: Mapping[str, str] = field(hash=False)
    zone: str
    is_live: bool


@dataclass(frozen=True, slots=True)
class Row:
    """The nodes of one partition by Raft id, and the epoch of its last change of ownership."""

    epoch: int
    primary: int | None
    replicas: tuple[int, ...]
    behind: tuple[int, ...]
    joining: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class Target:
    """The destination of one attempt. `epoch` is that of the partition: the fencing value of a write."""

    node: Node
    partition: int
    epoch: int
    is_primary: bool


@dataclass(frozen=True, slots=True, eq=False)
class Topology:
    """The members by Raft id, and one row for each partition, at one epoch."""

    cluster: str
    generation: int
    epoch: int
    nodes: Mapping[int, Node] = field(repr=False)
    rows: tuple[Row, ...] = field(repr=False)
    _partitioner: Callable[[bytes], int] = field(repr=False)

    def partition(self, key: str | bytes) -> int:
        """Returns the partition of `key`. Text is hashed as UTF-8."""
        return self._partitioner(key.encode() if isinstance(key, str) else key)

    def targets(self, partition: int, read_from: ReadFrom = ReadFrom.PRIMARY, turn: int = 0) -> list[Target]:
        """Returns the nodes that may serve a call, best first. `turn` rotates those of `ANY_IN_SYNC`."""
        row = self.rows[partition]
        live = [] if row.primary is None else [row.primary]
        down: list[int] = []
        if read_from is not ReadFrom.PRIMARY:
            for member in row.replicas:
                if member not in row.behind:
                    (live if self.nodes[member].is_live else down).append(member)
        first = turn % len(live) if live and read_from is ReadFrom.ANY_IN_SYNC else 0
        # A node that is marked down may be up again, and trying it is better than failing.
        members = live[first:] + live[:first] + down
        return [Target(self.nodes[member], partition, row.epoch, member == row.primary) for member in members]


def route(topology: Topology, partition: int) -> tuple[int | None, int]:
    """Returns what changes when a partition gets another owner."""
    return topology.rows[partition].primary, topology.rows[partition].epoch


def parse(message: pb.Topology) -> Topology:
    """Converts a whole topology, or raises `TopologyError`."""
    partition, count = partitioner(message.hash), message.hash.partition_count
    if [row.partition for row in message.rows] != list(range(count)):
        raise TopologyError(f"rows has {len(message.rows)} entries, must be the partitions 0 to {count - 1} in order")
    nodes = _nodes(message.nodes)
    rows = tuple(map(_row, message.rows))
    _check_members(rows, nodes)
    return Topology(message.cluster, message.generation, message.epoch, MappingProxyType(nodes), rows, partition)


def apply(base: Topology, delta: pb.TopologyDelta) -> Topology:
    """Returns the topology that results from `base`, or raises `TopologyError`."""
    if delta.cluster != base.cluster:
        raise TopologyError(f"cluster is {delta.cluster!r}, must be {base.cluster}")
    if delta.base_epoch != base.epoch:
        raise TopologyError(f"base_epoch is {delta.base_epoch}, must be {base.epoch}")
    nodes = {**base.nodes, **_nodes(delta.nodes)}
    for member in delta.removed:
        nodes.pop(member, None)
    rows = list(base.rows)
    for row in delta.rows:
        if row.partition >= len(rows):
            raise TopologyError(f"partition is {row.partition}, must be below {len(rows)}")
        rows[row.partition] = _row(row)
    _check_members(rows if delta.removed else (rows[row.partition] for row in delta.rows), nodes)
    return replace(base, epoch=delta.epoch, nodes=MappingProxyType(nodes), rows=tuple(rows))


def _nodes(nodes: Iterable[pb.Node]) -> dict[int, Node]:
    return {
        it.raft_id: Node(
            it.raft_id, it.id, it.address, MappingProxyType(dict(it.services)), it.zone, it.status in _LIVE
        )
        for it in nodes
    }


def _row(row: pb.Row) -> Row:
    primary = row.primary if row.HasField("primary") else None
    return Row(row.epoch, primary, tuple(row.replicas), tuple(row.behind), tuple(row.joining))


def _check_members(rows: Iterable[Row], nodes: Mapping[int, Node]) -> None:
    for row in rows:
        for member in (row.primary, *row.replicas, *row.joining):
            if member is not None and member not in nodes:
                raise TopologyError(f"partition member is {member}, must be a listed node")
