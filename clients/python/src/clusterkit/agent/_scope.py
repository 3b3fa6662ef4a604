"""`Scope`: one run of a job, with the tasks and threads that it starts. `_jobs` decides when it runs.

`Task.cancel` alone does not stop a job. After a pause, the job's timers fire before anything can cancel it. A library
can swallow the cancellation. And a thread goes on when the task that waits for it is cancelled.
"""

import asyncio
import logging
import sys
from collections.abc import Callable, Coroutine, Generator, Iterator
from concurrent.futures import Executor, Future
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from typing import Any
from weakref import WeakSet

log = logging.getLogger("clusterkit")

# After the end of its lease, a job is cancelled again at this interval. After so many cancellations, it is closed.
CANCEL_INTERVAL, CANCELS_MAX = 0.1, 10

# The iterations of the event loop for which the tasks of a stopped job wait for its cancellation to reach them.
# A cancelled task waits too, because the cause may be its own timeout, but briefly: it may have to cancel others.
HOLD, HOLD_CANCELLED = 64, 8

_current: "ContextVar[Scope | None]" = ContextVar("clusterkit_job", default=None)
_instrumented: WeakSet[asyncio.AbstractEventLoop] = WeakSet()


class Scope:
    """Runs `job` as `task` while `remaining()` is positive. `threads` has the calls that outlive their cancellation."""

    def __init__(
        self, job: Coroutine[Any, Any, None], remaining: Callable[[], float], threads: set[Future[None]]
    ) -> None:
        self.remaining, self.threads, self.is_stopped = remaining, threads, False
        self._loop, self.gate = asyncio.get_running_loop(), _Gate(job, self)
        _instrument(self._loop)
        # An eager task takes its first step before `create_task` returns.
        self.gate.hold = 1
        outer = _current.set(self)
        self.task: asyncio.Task[None] = self._loop.create_task(self.gate)
        _current.reset(outer)

    def stop(self) -> None:
        """Cancels the job. It has the rest of its lease to clean up."""
        if not self.is_stopped:
            self.is_stopped = True
            self._cancel(1, max(self.remaining(), CANCEL_INTERVAL))

    def _cancel(self, count: int, delay: float) -> None:
        if self.task.cancel():
            self.gate.must_close = count > CANCELS_MAX
            self._loop.call_later(delay, self._cancel, count + 1, CANCEL_INTERVAL)


class _Gate(Coroutine[Any, Any, Any]):
    """The coroutine of a job, or of a task that the job has started. It checks the lease before each step.

    It only delays a task that the job does not cancel: that may belong to a library, such as a connection pool.
    """

    def __init__(self, inner: Coroutine[Any, Any, Any], scope: Scope) -> None:
        self._inner, self._scope, self._was_held = inner, scope, scope.is_stopped
        self._error: BaseException | None = None
        self.hold, self.must_close = 0, False

    def __getattr__(self, name: str) -> Any:
        # Debuggers and anyio inspect the coroutine of a task.
        return getattr(self._inner, name)

    def __await__(self) -> Generator[Any, None, Any]:
        # The application's task factory may await the gate in a coroutine of its own.
        return self

    def __next__(self) -> Any:
        return self.send(None)

    def close(self) -> None:
        self._inner.close()

    def throw(self, error: Any, *_: Any) -> Any:
        self._error = error
        return self.send(None)

    def send(self, _: Any) -> Any:
        scope, is_cancelled = self._scope, isinstance(self._error, asyncio.CancelledError)
        if not self.hold and not self._was_held and (scope.is_stopped or scope.remaining() <= 0):
            scope.stop()
            # The job itself gets the cancellation in the next iteration.
            self._was_held, self.hold = True, 1 if self is scope.gate else HOLD
        if self.hold:
            self.hold = min(self.hold, HOLD_CANCELLED if is_cancelled else HOLD) - 1
            return None  # As `asyncio.sleep(0)` does.
        if self.must_close:
            log.error("a job has ignored %d cancellations, and is closed", CANCELS_MAX)
            with suppress(RuntimeError):
                self.close()
            raise asyncio.CancelledError
        error, self._error = self._error, None
        if error is None:
            return self._inner.send(None)
        if is_cancelled and scope.is_stopped and sys.version_info < (3, 12):
            with _cancellable_wait_for(self._inner):
                return self._inner.throw(error)
        return self._inner.throw(error)


@contextmanager
def _cancellable_wait_for(coroutine: Any) -> Iterator[None]:
    """Before Python 3.12, `wait_for` swallows a cancellation if its future is done. This hides that it is done.

    See https://github.com/python/cpython/issues/86296.
    """
    while hasattr(getattr(coroutine, "cr_await", None), "cr_code"):
        coroutine = coroutine.cr_await
    is_wait_for = getattr(coroutine, "cr_code", None) is asyncio.tasks.wait_for.__code__
    future = coroutine.cr_frame.f_locals.get("fut") if is_wait_for else None
    if future is not None:
        future.done = lambda: False
    try:
        yield
    finally:
        if future is not None:
            del future.done


def _instrument(loop: asyncio.AbstractEventLoop) -> None:
    """Makes `loop` tell a scope about its tasks and threads. Outside of jobs, the loop works as before."""
    if loop in _instrumented:
        return
    _instrumented.add(loop)
    submit = loop.run_in_executor

    def run_in_executor(executor: Executor | None, func: Callable[..., Any], *args: Any) -> asyncio.Future[Any]:
        scope = _current.get()
        if scope is None:
            return submit(executor, func, *args)
        # Only a future of `concurrent` shows the end of a cancelled call, and the loop hides its default executor.
        call: Future[Any] = executor.submit(func, *args) if executor else Future()

        def run() -> Any:
            if call.set_running_or_notify_cancel():
                try:
                    return func(*args)
                finally:
                    call.set_result(None)

        def track(_: object) -> None:
            if not call.cancel():
                scope.threads.add(call)
                call.add_done_callback(scope.threads.discard)

        result = asyncio.wrap_future(call, loop=loop) if executor else submit(None, run)
        result.add_done_callback(track)
        return result

    loop.set_task_factory(_gating_factory(loop.get_task_factory()))
    loop.run_in_executor = run_in_executor  # type: ignore[method-assign, assignment]


def _gating_factory(factory: Any) -> Any:
    """Returns a task factory that does what `factory` does, and puts the tasks of jobs behind a gate."""
    if sys.version_info >= (3, 12) and getattr(factory, "__code__", None) is asyncio.eager_task_factory.__code__:
        # The tasks of anyio must not start eagerly. It recognises this factory by its code, and calls the constructor
        # in its closure instead. So the factory must keep its code, and the gate belongs in the constructor.
        constructor = factory.__closure__[0].cell_contents

        def construct(coroutine: Any, **options: Any) -> Any:
            return constructor(_gated(coroutine), **options)

        return asyncio.create_eager_task_factory(construct)

    def create_task(loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> Any:
        coroutine = _gated(coroutine)
        return factory(loop, coroutine, **options) if factory else asyncio.Task(coroutine, loop=loop, **options)

    return create_task


def _gated(coroutine: Any) -> Any:
    scope = _current.get()
    if scope and not scope.is_stopped and asyncio.iscoroutine(coroutine) and not isinstance(coroutine, _Gate):
        return _Gate(coroutine, scope)
    return coroutine
