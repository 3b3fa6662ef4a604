"""`LockGuard`: acquires a lock of `clusterkit_replica::locks`, and renews it in a thread, as the Rust client does."""

import json
import logging
import secrets
import threading
import time
from collections.abc import Callable, Mapping

from ._clock import monotonic
from ._errors import CallError, ClosedError, LockHeldError, RefusedError
from ._http import Response

# Sends an action with its parameters. The numbers are the seconds for one attempt, and for all of them.
Send = Callable[[str, Mapping[str, str], float, float], Response]

# How long one request waits at the node for the lock, and how long the node may take to respond besides.
POLL, RESPONSE_TIMEOUT = 2.0, 1.0
RETRY_BACKOFF = 0.05

log = logging.getLogger("clusterkit")
# The longest sleep of a guard, after which it notices a suspend.
SLEEP_MAX = 0.25


def _ask(send: Send, action: str, params: Mapping[str, str], wait: float, deadline: float) -> int | None:
    """Returns the token, or `None` if this client does not have the lock."""
    try:
        response = send(action, params, wait + RESPONSE_TIMEOUT, deadline)
    except RefusedError as error:
        if error.status == 409:
            return None
        raise
    return int(json.loads(response.body)["token"])


def acquire(send: Send, ttl: float, wait: float | None) -> "LockGuard":
    until = float("inf") if wait is None else monotonic() + wait
    holder = {"holder": secrets.token_hex(16), "ttl_ms": str(int(ttl * 1000))}
    was_granted = False
    while True:
        sent = monotonic()
        poll = max(0, min(until - sent, POLL))
        params = {**holder, "wait_ms": str(int(poll * 1000))}
        try:
            token = _ask(send, "acquire", params, poll, poll + RESPONSE_TIMEOUT + 2 * POLL)
        except CallError as error:
            if isinstance(error, RefusedError) or monotonic() >= until:
                raise
            was_granted = False
            time.sleep(RETRY_BACKOFF)
            continue
        # The time to live counts from the request, so after a wait the holder asks again.
        if token is not None and (was_granted or monotonic() - sent < ttl / 3):
            return LockGuard(send, token, ttl, sent)
        was_granted = token is not None
        if token is None and monotonic() >= until:
            raise LockHeldError("the lock has another holder")


class LockGuard:
    """A lock that is held, and renewed in a thread. Release it, or use it in a `with` statement.

    Attributes:
        token: The fencing token, which is higher than that of every earlier grant of this lock. A process can be paused
            after it has checked `is_held`, so a resource should refuse a lower token than it has seen.
    """

    def __init__(self, send: Send, token: int, ttl: float, sent: float) -> None:
        self.token = token
        self._send, self._ttl, self._renewed = send, ttl, sent
        self._mutex, self._ended, self._is_released = threading.Lock(), threading.Event(), False
        threading.Thread(target=self._renew, name="clusterkit-lock", daemon=True).start()

    def __enter__(self) -> "LockGuard":
        return self

    def __exit__(self, *_: object) -> None:
        self.release()

    @property
    def is_held(self) -> bool:
        """Whether nobody else can have the lock now. Once false, it stays false."""
        with self._mutex:
            return self._remaining() > 0

    def wait_lost(self, timeout: float | None = None) -> bool:
        """Waits until the lock may be lost, or was released. Returns false after `timeout` seconds."""
        until = float("inf") if timeout is None else monotonic() + timeout
        while self.is_held and (left := until - monotonic()) > 0:
            self._ended.wait(min(left, self._remaining(), SLEEP_MAX))
        return not self.is_held

    def release(self) -> None:
        """Releases the lock, and waits up to 5 s for the cluster. If that fails, the lock expires."""
        self._ended.set()
        was_released, self._is_released = self._is_released, True
        try:
            if not was_released:
                _ask(self._send, "release", {"token": str(self.token)}, 0, RESPONSE_TIMEOUT + 2 * POLL)
        except (CallError, ClosedError) as error:
            log.debug("could not release a lock; it will expire: %s", error)

    def _remaining(self) -> float:
        # The margin is for clocks that drift.
        return 0 if self._ended.is_set() else self._renewed + 0.9 * self._ttl - monotonic()

    def _renew(self) -> None:
        params = {"token": str(self.token), "ttl_ms": str(int(self._ttl * 1000))}
        try:
            while self.is_held:
                if (pause := self._renewed + self._ttl / 3 - monotonic()) > 0:
                    self._ended.wait(min(pause, SLEEP_MAX))
                    continue
                sent = monotonic()
                try:
                    token = _ask(self._send, "renew", params, 0, max(self._remaining(), 0.001))
                except CallError:
                    time.sleep(RETRY_BACKOFF)
                    continue
                with self._mutex:
                    if token is None or self._remaining() <= 0:
                        return
                    self._renewed = sent
        except ClosedError:
            pass
        finally:
            self._ended.set()
