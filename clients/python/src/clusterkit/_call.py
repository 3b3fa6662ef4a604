"""One call: routes it, sends attempts, and retries until the deadline, by the rules of the Rust client."""

import asyncio
from collections.abc import Awaitable, Callable, Iterator
from concurrent.futures import Executor
from dataclasses import dataclass
from functools import partial
from time import monotonic
from typing import TypeVar

from ._errors import CallError, NoTargetError, RefusedError, UnknownOutcomeError, UnservedError
from ._follower import Follower
from ._limits import CircuitBreaker, RetryBudget, backoff
from ._outcome import AttemptError, Outcome, classify
from ._topology import ReadFrom, Target, route

T = TypeVar("T")

ATTEMPTS_MAX = 64

# An attempt that fails faster than this does not mark its node as unreachable.
UNREACHABLE_MIN = 0.1


@dataclass
class Attempt:
    """A step of a call. Whoever runs it records its error."""

    target: Target
    timeout: float
    failed: tuple[Exception, AttemptError] | None = None

    def fail(self, error: Exception) -> None:
        # An unknown error is raised here: a generator would turn `StopIteration` into `RuntimeError`.
        if (failure := classify(error)) is None:
            raise error
        self.failed = error, failure


@dataclass
class Call:
    """The settings and the progress of one call. `until` is its deadline on the monotonic clock."""

    follower: Follower
    budget: RetryBudget
    breaker: CircuitBreaker
    partition: int
    idempotent: bool
    read_from: ReadFrom
    turn: int
    until: float
    attempt_timeout: float

    def __post_init__(self) -> None:
        self.topology = self.follower.topology
        self.delays = backoff(0.01, 0.5)
        # The nodes that were tried on this route. Further attempts on them are charged to the budget.
        self.tried: set[int] = set()
        self.has_skipped = False
        self.budget.record_call()
        self._choose()

    def send(self, attempt: Callable[[Target, float], T]) -> T:
        for step in self._steps():
            if not isinstance(step, Attempt):
                step()
                continue
            try:
                result = attempt(step.target, step.timeout)
            except Exception as error:
                step.fail(error)
        return result

    async def send_async(self, attempt: Callable[[Target, float], Awaitable[T]], threads: Executor) -> T:
        """`attempt` applies its timeout. Only a call that waits for a new route takes one of the `threads`."""
        for step in self._steps():
            if not isinstance(step, Attempt):
                await asyncio.get_running_loop().run_in_executor(threads, step)
                continue
            try:
                result = await attempt(step.target, step.timeout)
            except Exception as error:
                step.fail(error)
        return result

    def _steps(self) -> Iterator[Attempt | Callable[[], None]]:
        """Yields attempts, and functions that block. Ends after an attempt that has succeeded, or raises."""
        attempts, moved_in_a_row, maybe_applied = 0, 0, False
        cause: Exception | None = None
        failure: AttemptError | None = None
        last = ""
        while attempts < ATTEMPTS_MAX and (remaining := self._remaining()) > 0:
            target = self._next_target()
            if target is None:
                yield partial(self._back_off, avoid=None)
                continue
            node, sent = target.node, monotonic()
            is_charged = node.raft_id in self.tried
            self.tried.add(node.raft_id)
            yield (step := Attempt(target, min(remaining, self.attempt_timeout) if self.idempotent else remaining))
            if step.failed is None:
                self.breaker.record_response(node.raft_id)
                if is_charged:
                    self.budget.refund()
                return
            cause, failure = step.failed

            if failure.unreachable and monotonic() - sent >= UNREACHABLE_MIN:
                self.breaker.record_no_response(node.raft_id, sent)
            else:
                self.breaker.record_response(node.raft_id)
            attempts += 1
            last = f"; attempt {attempts} on {node.id}: {failure}"
            moved_in_a_row = moved_in_a_row + 1 if failure.outcome is Outcome.MOVED else 0
            maybe_applied |= failure.outcome is Outcome.UNKNOWN
            if failure.outcome is Outcome.FATAL or (maybe_applied and not self.idempotent) or attempts == ATTEMPTS_MAX:
                break
            if moved_in_a_row:
                self.tried.clear()
            if moved_in_a_row == 1:
                yield partial(self._refresh, epoch=failure.epoch, prefer=node.address if failure.epoch else None)
                self._choose()
            # A second "moved" right after a refresh means that the nodes disagree at the moment.
            elif moved_in_a_row or not self.candidates:
                yield partial(self._back_off, avoid=None if moved_in_a_row else node.address)

        end: CallError
        if failure and failure.outcome is Outcome.FATAL:
            end = RefusedError(f"the call on partition {self.partition} was refused{last}")
        elif maybe_applied:
            end = UnknownOutcomeError(f"the outcome of the call on partition {self.partition} is unknown{last}")
        elif attempts or self.has_skipped or self.candidates:
            end = UnservedError(f"partition {self.partition} was not served, and the call had no effect{last}")
        else:
            end = NoTargetError(f"partition {self.partition} has no primary at epoch {self.topology.epoch}")
        end.status = failure.status if failure else None
        raise end from cause

    def _remaining(self) -> float:
        return 0 if self.follower.is_closed else self.until - monotonic()

    def _choose(self) -> None:
        known, self.topology = self.topology, self.follower.topology
        if route(known, self.partition) != route(self.topology, self.partition):
            self.tried.clear()
        self.candidates = self.topology.targets(self.partition, self.read_from, self.turn)

    def _next_target(self) -> Target | None:
        while self.candidates:
            target = self.candidates.pop(0)
            is_retry = target.node.raft_id in self.tried
            if not is_retry or self.budget.take():
                if self.breaker.may_try(target.node.raft_id):
                    return target
                if is_retry:
                    self.budget.refund()
            self.has_skipped = True
        return None

    def _back_off(self, avoid: str | None) -> None:
        """Waits, refreshes and routes again. A new route ends the wait early."""
        known, delay = route(self.topology, self.partition), min(next(self.delays), max(self._remaining(), 0))
        if not self.follower.wait_until(lambda topology: route(topology, self.partition) != known, delay):
            self._refresh(avoid=avoid)
        self._choose()

    def _refresh(self, epoch: int = 0, prefer: str | None = None, avoid: str | None = None) -> None:
        current, timeout = self.follower.topology.epoch, min(self._remaining(), self.attempt_timeout)
        if timeout > 0 and (current <= self.topology.epoch or current < epoch):
            self.follower.refresh(timeout, epoch, prefer, avoid)
