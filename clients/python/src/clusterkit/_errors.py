"""The errors that a client raises. Those of single attempts are in `_outcome`."""


class ClusterKitError(Exception):
    """The base of this package's errors, except for the `ValueError` of an invalid argument."""


class ConnectError(ClusterKitError):
    """No seed returned a topology. The message has the cause for each seed."""


class TopologyError(ClusterKitError):
    """A topology or delta cannot be used, for example because its hash is unknown."""


class ClosedError(ClusterKitError):
    """The client is closed. Nothing was sent."""


class ForkedError(ClosedError):
    """The client belongs to the parent of this process. Nothing was sent; create a new client here."""


class LockHeldError(ClusterKitError):
    """Another holder had the lock for the whole wait."""


class CallError(ClusterKitError):
    """A call failed. `__cause__` is the error of its last attempt, and `status` its HTTP status, if any."""

    status: int | None = None


class RefusedError(CallError):
    """The service responded with an error that a retry cannot fix."""


class UnknownOutcomeError(CallError):
    """An attempt may have been executed, and no later one succeeded. The call may still take effect."""


class UnservedError(CallError):
    """The deadline expired or the attempts ran out. None had an effect, so it is safe to call again."""


class NoTargetError(UnservedError):
    """The partition has no node that may serve the call. Nothing was sent."""
