"""Limits the load that the retries of one client add to a struggling cluster."""

import math
import random
import threading
from collections.abc import Iterator
from time import monotonic


def backoff(first: float, longest: float) -> Iterator[float]:
    """Yields exponential delays. Jitter adds up to the same amount to each."""
    while True:
        yield first * (1 + random.random())
        first = min(first * 2, longest)


class RetryBudget:
    """Allows unsuccessful retries for 20 % of the calls of the last 10 s, and 10 per second besides."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._retries, self._calls, self._refilled = 100.0, 0, monotonic()

    def record_call(self) -> None:
        with self._lock:
            self._calls += 1

    def take(self) -> bool:
        with self._lock:
            now = monotonic()
            windows = (now - self._refilled) / 10
            earned = 0.2 * self._calls / max(windows, 1) + 100 * min(windows, 1)
            left = self._retries * max(1 - windows, 0) + earned
            self._retries, self._calls, self._refilled = left - 1 if left >= 1 else left, 0, now
            return left >= 1

    def refund(self) -> None:
        with self._lock:
            self._retries += 1


class CircuitBreaker:
    """Lets one call at a time probe an unreachable node, so that it costs one timeout instead of one per call."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._responded: dict[int, float] = {}
        # For each unreachable node, the time of the next probe and the current backoff.
        self._probes: dict[int, tuple[float, float]] = {}

    def may_try(self, node: int) -> bool:
        with self._lock:
            if node not in self._probes:
                return True
            at, delay = self._probes[node]
            if monotonic() < at:
                return False
            delay = min(delay * 2, 5)
            self._probes[node] = (monotonic() + delay, delay)
            return True

    def record_response(self, node: int) -> None:
        with self._lock:
            self._responded[node] = monotonic()
            self._probes.pop(node, None)

    def record_no_response(self, node: int, sent: float) -> None:
        with self._lock:
            # If the node has responded since, only this request was slow.
            if self._responded.get(node, -math.inf) < sent:
                self._probes.setdefault(node, (monotonic() + 0.2, 0.2))
