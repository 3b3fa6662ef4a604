"""Classifies failed attempts. `_call` chooses the next step from their outcome."""

import contextlib
import json
from enum import Enum
from typing import cast

import grpc

from ._errors import ClosedError, ClusterKitError

EPOCH_HEADER = "x-clusterkit-epoch"

# grpcio reports a failed connect and a broken connection with the same code. Only the message tells them apart.
_NOT_CONNECTED = ("failed to connect to all addresses", "DNS resolution failed", "errors resolving")

# RESOURCE_EXHAUSTED can also mean that the response was too large for the client.
_MAYBE_EXECUTED = {
    "UNAVAILABLE",
    "RESOURCE_EXHAUSTED",
    "CANCELLED",
    "UNKNOWN",
    "DEADLINE_EXCEEDED",
    "INTERNAL",
    "DATA_LOSS",
}


class Outcome(Enum):
    """The outcome of an attempt that returned no result."""

    MOVED = "moved"
    """The node does not serve the partition, and did nothing."""
    UNAVAILABLE = "unavailable"
    """The request was not sent, or was temporarily rejected without any effect."""
    UNKNOWN = "unknown"
    """The request may have been executed."""
    FATAL = "fatal"
    """The service responded with an error that a retry cannot fix."""


class AttemptError(ClusterKitError):
    """An attempt raises this to report its outcome.

    `epoch` is that of the node's topology, for `MOVED`. `unreachable` says that the node did not respond at all.
    """

    status: int | None = None

    def __init__(
        self, message: str, outcome: Outcome = Outcome.UNKNOWN, *, epoch: int = 0, unreachable: bool = False
    ) -> None:
        super().__init__(message)
        self.outcome, self.epoch, self.unreachable = outcome, epoch, unreachable

    @classmethod
    def from_http(cls, status: int, body: bytes = b"") -> "AttemptError":
        """Returns the error for an HTTP response that is not a success."""
        error = cls(f"status {status}: {body[:300].decode(errors='replace').strip()!r}")
        error.status = status
        if status == 421:
            error.outcome = Outcome.MOVED
            with contextlib.suppress(ValueError, TypeError, KeyError):
                error.epoch = int(json.loads(body)["epoch"])
        elif status in (429, 503):
            error.outcome = Outcome.UNAVAILABLE
        elif status < 500:
            error.outcome = Outcome.FATAL
        return error


def classify(error: Exception) -> AttemptError | None:
    """Returns the outcome of an `AttemptError`, a gRPC error or an `OSError`, and `None` for any other error."""
    if isinstance(error, AttemptError):
        return error
    if isinstance(error, grpc.RpcError):
        return _classify_grpc(error)
    if isinstance(error, ConnectionRefusedError | ClosedError):
        return AttemptError(str(error), Outcome.UNAVAILABLE, unreachable=True)
    if isinstance(error, OSError):
        return AttemptError(str(error), Outcome.UNKNOWN, unreachable=isinstance(error, TimeoutError))
    return None


def _classify_grpc(error: grpc.RpcError) -> AttemptError:
    code, details = error.code().name, error.details() or ""
    # The type stubs of grpcio do not know that the entries are pairs.
    trailers = dict(cast("tuple[tuple[str, str], ...]", error.trailing_metadata() or ()))
    message, epoch = f"{code}: {details!r}", trailers.get(EPOCH_HEADER, "")
    if "x-clusterkit-unseen" in trailers:
        return AttemptError(message, Outcome.MOVED, epoch=int(epoch) if epoch.isdecimal() else 0)
    # The trailer shows that the status is a node's response.
    if code == "UNAVAILABLE" and (epoch or details.startswith(_NOT_CONNECTED)):
        return AttemptError(message, Outcome.UNAVAILABLE, unreachable=not epoch)
    outcome = Outcome.UNKNOWN if code in _MAYBE_EXECUTED else Outcome.FATAL
    return AttemptError(message, outcome, unreachable=code == "DEADLINE_EXCEEDED")
