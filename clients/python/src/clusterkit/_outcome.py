"""Classifies failed attempts. `_call` chooses the next step from their outcome."""

import json
from collections.abc import Mapping
from enum import Enum
from typing import Any, cast

import grpc

from ._errors import ClosedError, ClusterKitError

EPOCH_HEADER = "x-clusterkit-epoch"
NO_EFFECT_HEADER = "x-clusterkit-no-effect"
UNSEEN_HEADER = "x-clusterkit-unseen"

# The codes of the error documents with status 429 and 503. They identify a node that does not send the header yet.
_NO_EFFECT_CODES = ("too_many", "no_leader", "not_leader", "not_ready", "shutting_down", "peer_unavailable")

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
    def from_http(cls, status: int, body: bytes = b"", headers: Mapping[str, str] | None = None) -> "AttemptError":
        """Returns the error for an HTTP response that is not a success.

        A proxy can send 429 and 503 after it has delivered the request. So they have the outcome `UNKNOWN`, unless
        `headers` or `body` show that they are a node's.
        """
        error = cls(f"status {status}: {body[:300].decode(errors='replace').strip()!r}")
        error.status, document = status, _error_document(body)
        marks = {name.lower(): value for name, value in (headers or {}).items()}
        if marks.get(NO_EFFECT_HEADER) == "0":
            # An agent marks its application's response so. The body may be a node's that the application relays.
            error.outcome = Outcome.UNKNOWN if status == 429 or status >= 500 else Outcome.FATAL
        elif status == 421 or (status == 307 and document.get("code") == "stale_route"):
            error.outcome = Outcome.MOVED
            error.epoch = epoch if isinstance(epoch := document.get("epoch"), int) else 0
        elif status in (429, 503):
            is_marked = "1" in (marks.get(NO_EFFECT_HEADER), marks.get(UNSEEN_HEADER))
            if is_marked or document.get("code") in _NO_EFFECT_CODES:
                error.outcome = Outcome.UNAVAILABLE
        elif status < 500:
            error.outcome = Outcome.FATAL
        return error


def _error_document(body: bytes) -> dict[str, Any]:
    """Returns the fields of a node's error document, and none for any other body."""
    try:
        document = json.loads(body)
    except (ValueError, RecursionError):
        return {}
    return document if isinstance(document, dict) and isinstance(document.get("message"), str) else {}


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
    if UNSEEN_HEADER in trailers:
        return AttemptError(message, Outcome.MOVED, epoch=int(epoch) if epoch.isdecimal() else 0)
    # A trailer shows that the status is neither a proxy's nor that of a broken connection.
    is_ours = bool(epoch) or trailers.get(NO_EFFECT_HEADER) == "1"
    is_denied = trailers.get(NO_EFFECT_HEADER) == "0"
    if code == "UNAVAILABLE" and not is_denied and (is_ours or details.startswith(_NOT_CONNECTED)):
        return AttemptError(message, Outcome.UNAVAILABLE, unreachable=not is_ours)
    outcome = Outcome.UNKNOWN if code in _MAYBE_EXECUTED else Outcome.FATAL
    return AttemptError(message, outcome, unreachable=code == "DEADLINE_EXCEEDED")
