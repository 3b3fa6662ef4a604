"""Owned jobs of `clusterkit.agent` stop by their own clock. The tests in `clusterkit-agent` have a real agent."""

import asyncio
from contextlib import suppress

from fakes import LIMIT

from clusterkit.agent import Owned, _jobs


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
