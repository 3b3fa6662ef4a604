"""The ASGI helper passes on only what its process has acquired. The tests in `clusterkit-agent` have a real agent."""

import asyncio
import json
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest
from fakes import LIMIT

from clusterkit.agent import Agent, Placement, _asgi


@pytest.mark.parametrize(("kind", "refusal"), [("http", {"status": 503}), ("websocket", {"code": 1013})])
def test_a_partition_is_refused_before_acquired_and_after_release(kind, refusal):
    agent = Agent()

    @agent.on_acquired
    async def on_acquired(_):
        pass

    async def app(_scope, _receive, send):
        await send({"type": "served"})

    wrapped = agent.wrap(app)

    async def call(kind, header, body=None):
        sent = []

        async def receive():
            return {"body": json.dumps(body).encode()}

        async def send(message):
            sent.append(message)

        await wrapped({"type": kind, "headers": [header]}, receive, send)
        return sent

    async def is_served():
        sent = await call(kind, (b"x-clusterkit-partition", b"3"))
        if sent == [{"type": "served"}]:
            return True
        # By this header, the agent learns that the process is another one.
        assert b"x-clusterkit-instance" in dict(sent[0]["headers"])
        assert any(refusal.items() <= it.items() for it in sent), sent
        assert kind == "websocket" or (b"x-clusterkit-no-effect", b"1") in sent[0]["headers"]
        return False

    async def run():
        served = [await is_served()]
        for hook in (b"acquired", b"release"):
            await call("http", (b"x-clusterkit-hook", hook), {"partition": 3, "token": 7, "lost": False})
            served.append(await is_served())
        return served

    assert asyncio.run(run()) == [False, True, False]


async def call_hook(app, name):
    """Returns the headers of the response."""
    received, sent = asyncio.Queue(), asyncio.Queue()
    received.put_nowait({"body": b'{"partition":3,"token":7,"lost":false}'})
    await app({"type": "http", "headers": [(b"x-clusterkit-hook", name)]}, received.get, sent.put)
    head = sent.get_nowait()
    assert head["status"] == 200
    return dict(head["headers"])


@pytest.fixture
def agent(service, monkeypatch):
    """An `Agent` whose local API grants partition 3 for an hour."""
    service.respond = lambda handler: handler.reply(200, b'{"partitions":{"3":7},"until_ms":3600000}\n')
    monkeypatch.setenv("CLUSTERKIT_AGENT_API", service.address)
    monkeypatch.setenv("CLUSTERKIT_AGENT_TOKEN", "token")
    yield Agent()
    for thread in threading.enumerate():
        if thread.name == "clusterkit-leases":
            thread.join(LIMIT)
            assert not thread.is_alive()


def test_a_forked_worker_is_another_instance(agent, monkeypatch):
    @agent.on_delete
    async def delete(_):
        pass

    app = agent.wrap(None)

    def instance(pid):
        monkeypatch.setattr(_asgi, "os", SimpleNamespace(getpid=lambda: pid))
        return asyncio.run(call_hook(app, b"delete"))[b"x-clusterkit-instance"]

    assert instance(1) == instance(1) != instance(2)


def test_a_lease_is_renewed_while_the_event_loop_is_blocked(agent):
    ownerships = asyncio.Queue()
    agent.on_acquired(ownerships.put)
    agent.job(lambda _: asyncio.Future())

    async def run():
        await call_hook(agent.wrap(None), b"acquired")
        owned, until = ownerships.get_nowait(), time.monotonic() + LIMIT
        while not owned.is_valid:
            assert time.monotonic() < until
            time.sleep(0.01)

    asyncio.run(run())


@pytest.mark.parametrize(
    "offload",
    [
        asyncio.to_thread,
        lambda work: asyncio.wait_for(asyncio.to_thread(work), LIMIT),
        lambda work: asyncio.gather(asyncio.to_thread(work), asyncio.sleep(LIMIT)),
        lambda work: asyncio.get_running_loop().run_in_executor(ThreadPoolExecutor(1), work),
    ],
)
def test_a_planned_release_waits_for_the_thread_of_the_job(agent, offload):
    started, may_end, releases = threading.Event(), threading.Event(), asyncio.Queue()
    agent.job(lambda _: offload(lambda: (started.set(), may_end.wait(LIMIT))))
    agent.on_release(releases.put)

    async def run(app):
        await call_hook(app, b"acquired")
        assert await asyncio.to_thread(started.wait, LIMIT)
        releasing = asyncio.create_task(call_hook(app, b"release"))
        await releases.get()
        done, _ = await asyncio.wait([releasing], timeout=0.05)
        may_end.set()
        await releasing
        assert not done

    asyncio.run(asyncio.wait_for(run(agent.wrap(None)), LIMIT))


def test_jobs_end_before_the_shutdown_of_the_application(agent):
    events, messages = asyncio.Queue(), asyncio.Queue()

    @agent.job
    async def job(_):
        try:
            events.put_nowait("started")
            await asyncio.Future()
        finally:
            events.put_nowait("ended")

    @agent.wrap
    async def app(_scope, receive, _send):
        events.put_nowait((await receive())["type"])

    async def run():
        await call_hook(app, b"acquired")
        assert await events.get() == "started"
        messages.put_nowait({"type": "lifespan.shutdown"})
        await app({"type": "lifespan"}, messages.get, None)
        assert [events.get_nowait() for _ in range(2)] == ["ended", "lifespan.shutdown"]
        await call_hook(app, b"acquired")
        assert not agent._jobs

    asyncio.run(asyncio.wait_for(run(), LIMIT))


def test_the_placement_of_an_older_agent_has_no_minimum(agent, service):
    document = b'{"partition":3,"node":"a","primary":null,"replicas":[],"write_set":[{"id":"a"}]}'
    service.respond = lambda handler: handler.reply(200, document, headers=[("connection", "close")])
    assert asyncio.run(agent.placement(3)) == Placement(3, "a", None, [], ["a"], in_sync=[], min_in_sync=0)


@pytest.mark.parametrize(("decorator", "status"), [("on_acquired", 501), ("on_copy", 501), ("on_release", 200)])
def test_release_is_missing_unless_a_hook_ends_the_state(decorator, status):
    agent, sent = Agent(), asyncio.Queue()
    getattr(agent, decorator)(sent.put)

    async def receive():
        return {"body": b'{"partition":0,"token":null,"lost":true}'}

    asyncio.run(agent.wrap(None)({"type": "http", "headers": [(b"x-clusterkit-hook", b"release")]}, receive, sent.put))
    assert sent.get_nowait()["status"] == status
