"""The ASGI helper passes on only what its process has acquired. The tests in `clusterkit-agent` have a real agent."""

import asyncio
import json

import pytest

from clusterkit.agent import Agent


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
        return False

    async def run():
        served = [await is_served()]
        for hook in (b"acquired", b"release"):
            await call("http", (b"x-clusterkit-hook", hook), {"partition": 3, "token": 7, "lost": False})
            served.append(await is_served())
        return served

    assert asyncio.run(run()) == [False, True, False]
