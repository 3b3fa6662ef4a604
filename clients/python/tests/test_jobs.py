"""Owned jobs of `clusterkit.agent` stop by their own clock. The tests in `clusterkit-agent` have a real agent."""

import asyncio
import sys
import time
from contextlib import suppress

import anyio
import pytest
from fakes import LIMIT

from clusterkit.agent import Owned, _jobs, _leases, _scope


def test_a_job_takes_no_step_after_a_pause_beyond_its_lease_and_restarts_with_the_next(monkeypatch):
    now = [0]
    monkeypatch.setattr(_jobs, "monotonic", lambda: now[0])

    async def run():
        owned, steps, resume = Owned(3, 7), asyncio.Queue(), asyncio.Event()

        async def job(_):
            try:
                with suppress(asyncio.CancelledError):
                    # As a timeout does.
                    asyncio.current_task().cancel()
                    await asyncio.sleep(0)
                steps.put_nowait("begun")
                await resume.wait()
                steps.put_nowait("resumed")
            finally:
                await asyncio.sleep(0)
                steps.put_nowait("cleaned up")

        supervisor = asyncio.create_task(_jobs.supervise(job, owned))
        owned._renew(1000)
        assert await steps.get() == "begun"
        now[0] = 1000
        resume.set()
        assert await steps.get() == "cleaned up"
        resume.clear()
        owned._renew(2000)
        assert await steps.get() == "begun"
        await _jobs.cancel(supervisor)
        assert steps.get_nowait() == "cleaned up"

    asyncio.run(asyncio.wait_for(run(), LIMIT))


# Each of these waits for the future `ready`, and then calls `step`.
async def plain(ready, step):
    await ready
    step()


async def after_wait_for(ready, step):
    await asyncio.wait_for(ready, LIMIT)
    step()


async def within_wait_for(ready, step):
    await asyncio.wait_for(plain(ready, step), LIMIT)
    step()


async def after_timeout(ready, step):
    with suppress(TimeoutError):
        async with asyncio.timeout(None) as timeout:
            ready.add_done_callback(lambda _: timeout.reschedule(0))
            await asyncio.Future()
    step()


# Each of these runs `work` for a job.
async def directly(work):
    await work


async def gathered(work):
    await asyncio.gather(work, asyncio.Future())


async def in_a_group(work):
    async with asyncio.TaskGroup() as group:
        group.create_task(work)


async def in_a_group_of_anyio(work):
    async with anyio.create_task_group() as group:
        group.start_soon(directly, work)


def from_3_11(*cases):
    return cases if sys.version_info >= (3, 11) else ()


def wrapping_factory(loop, coroutine, **options):
    """As that of a tracing library."""
    return asyncio.Task(directly(coroutine), loop=loop, **options)


async def settle():
    for _ in range(200):
        await asyncio.sleep(0)


@pytest.mark.parametrize("factory", [None, getattr(asyncio, "eager_task_factory", wrapping_factory)])
@pytest.mark.parametrize("runner", [directly, gathered, in_a_group_of_anyio, *from_3_11(in_a_group)])
@pytest.mark.parametrize("work", [plain, after_wait_for, within_wait_for, *from_3_11(after_timeout)])
def test_no_way_of_waiting_takes_a_step_after_the_lease(monkeypatch, work, runner, factory):
    now, steps = [0], []
    monkeypatch.setattr(_jobs, "monotonic", lambda: now[0])

    async def run(iterations):
        asyncio.get_running_loop().set_task_factory(factory)
        now[0], owned, ready = 0, Owned(3, 7), asyncio.Future()

        async def job(_):
            await runner(work(ready, lambda: steps.append(owned.is_valid)))
            await asyncio.Future()

        owned._renew(1000)
        supervisor = asyncio.create_task(_jobs.supervise(job, owned))
        await settle()
        ready.set_result(None)
        for _ in range(iterations):
            await asyncio.sleep(0)
        now[0] = 1000
        await settle()
        await _jobs.cancel(supervisor)
        await settle()

    # The pause begins in each iteration of the event loop between the event and the step.
    for iterations in range(8):
        asyncio.run(run(iterations))
    assert set(steps) == {True}


@pytest.mark.skipif(sys.version_info < (3, 12), reason="eager tasks need Python 3.12")
def test_an_eager_factory_stays_eager_and_anyio_works_within_and_after_a_job():
    class CustomTask(asyncio.Task):
        pass

    async def time_out():
        with anyio.move_on_after(0.001):
            await anyio.sleep_forever()

    async def check():
        task = asyncio.create_task(asyncio.Lock().acquire())
        assert task.done() and isinstance(task, CustomTask)
        async with anyio.create_task_group() as group:
            group.start_soon(time_out)

    async def run():
        asyncio.get_running_loop().set_task_factory(asyncio.create_eager_task_factory(CustomTask))
        await _scope.Scope(check(), lambda: LIMIT, set()).task
        await check()

    asyncio.run(asyncio.wait_for(run(), LIMIT))


def test_a_job_that_ignores_cancellations_is_closed_and_a_task_of_a_library_survives(monkeypatch, caplog):
    now, background = [0], []
    monkeypatch.setattr(_jobs, "monotonic", lambda: now[0])
    monkeypatch.setattr(_scope, "CANCEL_INTERVAL", 0.001)

    async def run():
        owned, event = Owned(3, 7), asyncio.Event()

        async def job(_):
            background.append(asyncio.create_task(event.wait()))
            while True:
                with suppress(asyncio.CancelledError):
                    await asyncio.Future()

        owned._renew(1000)
        supervisor = asyncio.create_task(_jobs.supervise(job, owned))
        await settle()
        now[0] = 1000
        await _jobs.cancel(supervisor)
        event.set()
        assert await background[0]

    asyncio.run(run())
    assert "is closed" in caplog.text


@pytest.mark.parametrize(
    ("times", "deadlines"),
    [([0, 0.01, 0.25, 0.5], [1, 2, 3]), ([0, 0.9], [1]), ([0, 0.01, 60], [1, 2])],
    ids=["in time", "delayed request", "suspend"],
)
def test_the_stream_of_leases_ends_after_a_late_line(service, monkeypatch, times, deadlines):
    monkeypatch.setattr(_leases, "monotonic", iter(times).__next__)
    lines = b"".join(b'{"partitions":{},"until_ms":%d}\n' % until for until in (1000, 2000, 3000))
    service.respond = lambda handler: handler.reply(200, lines)
    assert [until for until, _ in _leases.leases(service.address, {})] == deadlines


@pytest.mark.skipif(sys.platform != "linux", reason="only Linux has CLOCK_BOOTTIME")
def test_a_suspend_ends_an_ownership(monkeypatch):
    owned, read = Owned(3, 7), time.clock_gettime
    owned._renew(_leases.monotonic() + LIMIT)
    assert owned.is_valid
    monkeypatch.setattr(time, "clock_gettime", lambda clock: read(clock) + LIMIT * (clock == time.CLOCK_BOOTTIME))
    assert not owned.is_valid
