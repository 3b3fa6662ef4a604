"""Runs a job for as long as this process owns its partition, by this process's own clock."""

import asyncio
import logging
import types
from collections.abc import Awaitable, Callable, Generator
from time import monotonic
from typing import Any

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

    @property
    def is_valid(self) -> bool:
        """Whether no other node can own the partition now. Only an application with a job keeps that up to date."""
        return self._remaining() > 0

    def _remaining(self) -> float:
        return self._until - MARGIN - monotonic()

    def _renew(self, until: float) -> None:
        self._until = max(self._until, until)
        self._renewed.set()


async def supervise(job: Callable[[Owned], Awaitable[None]], owned: Owned) -> None:
    """Runs `job` whenever `owned` is valid. After a cancellation, it ends when the job has."""
    while True:
        while not owned.is_valid:
            owned._renewed.clear()
            await owned._renewed.wait()
        task = asyncio.create_task(_run(job, owned))
        try:
            while owned.is_valid and not task.done():
                await asyncio.wait([task], timeout=owned._remaining())
        finally:
            await cancel(task)
        error = None if task.cancelled() else task.exception()
        if error:
            log.error("the job of partition %d has failed", owned.partition, exc_info=error)
        await asyncio.sleep(FAILURE_DELAY if error else RESTART_DELAY)


async def cancel(task: asyncio.Task[None]) -> None:
    """Cancels `task` and waits for its end, even if the caller is cancelled meanwhile."""
    task.cancel()
    interrupted = None
    while not task.done():
        try:
            await asyncio.wait([task])
        except asyncio.CancelledError as error:
            interrupted = error
    if interrupted:
        raise interrupted


async def _run(job: Callable[[Owned], Awaitable[None]], owned: Owned) -> None:
    if owned.is_valid:
        await _while_valid(job(owned).__await__(), owned)


@types.coroutine
def _while_valid(steps: Generator[Any, Any, None], owned: Owned) -> Generator[Any, Any, None]:
    """Checks the clock before each step. After a pause, the job's timers fire before the supervisor's."""
    thrown: BaseException | None = None
    is_cancelled = False
    while True:
        try:
            awaited = steps.throw(thrown) if thrown else steps.send(None)
        except StopIteration:
            return
        try:
            yield awaited
            thrown = None
        except BaseException as error:
            thrown = error
        # Not any `CancelledError`: a timeout within the job raises one, too.
        if not is_cancelled and not owned.is_valid and not isinstance(thrown, GeneratorExit):
            thrown, is_cancelled = asyncio.CancelledError(), True
