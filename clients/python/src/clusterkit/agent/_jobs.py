"""Runs a job for as long as this process owns its partition, by this process's own clock."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from concurrent.futures import Future

from .._clock import monotonic
from ._scope import Scope

log = logging.getLogger("clusterkit")

# The delay before a job starts again after it has returned, and after it has failed.
RESTART_DELAY, FAILURE_DELAY = 0.05, 1.0

# How long before the end of its lease a job is cancelled.
MARGIN = 0.02


class Owned:
    """The ownership of a partition. Send `token` to shared storage, which must refuse a lower one than it has seen."""

    def __init__(self, partition: int, token: int) -> None:
        self.partition, self.token = partition, token
        self._until, self._renewed = 0.0, asyncio.Event()
        self._is_released = False
        self._threads: set[Future[None]] = set()
        # The event loop of the supervisor, while that waits for a lease.
        self._waiting: asyncio.AbstractEventLoop | None = None

    @property
    def is_valid(self) -> bool:
        """Whether no other node can own the partition now. Only an application with a job keeps that up to date."""
        return not self._is_released and self._remaining() > 0

    def _remaining(self) -> float:
        return self._until - MARGIN - monotonic()

    def _renew(self, until: float) -> None:
        """Any thread may call it."""
        self._until = max(self._until, until)
        if loop := self._waiting:
            loop.call_soon_threadsafe(self._renewed.set)

    async def _wait_until_valid(self) -> None:
        # Set before the check, so that no renewal is missed.
        self._waiting = asyncio.get_running_loop()
        while not self.is_valid:
            self._renewed.clear()
            await self._renewed.wait()
        self._waiting = None


async def supervise(job: Callable[[Owned], Awaitable[None]], owned: Owned) -> None:
    """Runs `job` whenever `owned` is valid. After a cancellation, it ends when the job has."""

    async def run() -> None:
        await job(owned)

    while True:
        await owned._wait_until_valid()
        scope = Scope(run(), owned._remaining, owned._threads)
        task = scope.task
        try:
            while owned.is_valid and not task.done():
                await asyncio.wait([task], timeout=owned._remaining())
        finally:
            scope.stop()
            await _join(task)
        error = None if task.cancelled() else task.exception()
        if error:
            log.error("the job of partition %d has failed", owned.partition, exc_info=error)
        await asyncio.sleep(FAILURE_DELAY if error else RESTART_DELAY)


async def cancel(task: asyncio.Task[None]) -> None:
    """Cancels `task` and waits for its end, even if the caller is cancelled meanwhile."""
    task.cancel()
    await _join(task)


async def _join(task: asyncio.Task[None]) -> None:
    interrupted = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            interrupted = error
    if interrupted:
        raise interrupted


async def join_threads(ownerships: Iterable[Owned], timeout: float | None) -> None:
    """Waits for the calls in executors that the jobs of `ownerships` were waiting for when they were cancelled."""
    calls = [asyncio.wrap_future(call) for owned in ownerships for call in owned._threads.copy()]
    if calls:
        await asyncio.wait([asyncio.gather(*calls, return_exceptions=True)], timeout=timeout)
