"""Topology-aware client of a ClusterKit cluster: finds the node that serves a key, also after a failover."""

from ._client import Client
from ._data import DataValue
from ._errors import (
    CallError,
    ClosedError,
    ClusterKitError,
    ConnectError,
    ForkedError,
    LockHeldError,
    NoTargetError,
    RefusedError,
    TopologyError,
    UnknownOutcomeError,
    UnservedError,
)
from ._http import Response
from ._lock import LockGuard
from ._outcome import AttemptError, Outcome, classify
from ._topology import Node, ReadFrom, Row, Target, Topology

__all__ = [
    "AttemptError",
    "CallError",
    "Client",
    "ClosedError",
    "ClusterKitError",
    "ConnectError",
    "DataValue",
    "ForkedError",
    "LockGuard",
    "LockHeldError",
    "NoTargetError",
    "Node",
    "Outcome",
    "ReadFrom",
    "RefusedError",
    "Response",
    "Row",
    "Target",
    "Topology",
    "TopologyError",
    "UnknownOutcomeError",
    "UnservedError",
    "classify",
]
