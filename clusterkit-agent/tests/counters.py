"""Counters with alarms on `--state`: in FastAPI with the argument `asgi`, and as `flask_app` for gunicorn.

`POST /count/KEY` adds one. `?of=` names another object, `?alarm=` sets its alarm, `?sleep=` delays the block, and
`?fail=` raises in it. The alarms of the keys `hangs*` never return, and those of `fails*` raise.
"""

import asyncio
import json
import os
import sys
import time
from typing import Annotated

from clusterkit.agent import Agent, Object

agent = Agent()


def record(event, **fields):
    line = {"event": event, "at": time.monotonic(), "node": os.environ["NODE_ID"], "pid": os.getpid(), **fields}
    with open(os.environ["RECORD"], "a") as file:
        file.write(json.dumps(line) + "\n")


def add(counter, query):
    counter.state["count"] = counter.state.get("count", 0) + 1
    if "alarm" in query:
        counter.state["due"] = time.time() + float(query["alarm"])
        counter.set_alarm(float(query["alarm"]))
    assert "fail" not in query
    return counter.state


def ring(counter):
    if counter.key.startswith("fails") and not os.path.exists(f"{os.environ['RECORD']}.mended"):
        raise RuntimeError("broken")
    counter.state.setdefault("late", []).append(time.time() - counter.state["due"])


if sys.argv[1:] == ["asgi"]:
    import uvicorn
    from fastapi import Depends, FastAPI, Request

    app = FastAPI()
    app.add_middleware(agent.wrap)

    @app.post("/count/{key}")
    async def count(key: str, request: Request):
        query = request.query_params
        for _ in range(int(query.get("times", 1))):
            async with agent.object(query.get("of", key)) as counter:
                if "sleep" in query:
                    record("sleeps")
                    await asyncio.sleep(float(query["sleep"]))
                state = add(counter, query)
        return state

    async def opened(key: str):
        async with agent.object(key) as found:
            yield found

    @app.post("/assign/{key}/{value}")
    async def assign(found: Annotated[Object, Depends(opened)], value: str):
        found.state = {"empty": {}, "large": "x" * 2**20, "number": [{7: 1}], "same": found.state}[value]

    @app.post("/create-and-count/{key}")
    async def create_and_count(key: str, request: Request):
        async with agent.object(key) as counter:
            exists = counter.exists
        if not exists:
            async with agent.object(key) as counter:
                counter.state = {"count": 10}
        async with agent.object(key) as counter:
            # The header may differ in a retry.
            return add(counter, dict.fromkeys(request.headers.getlist("baggage")))

    @app.get("/keys/{prefix}")
    async def keys(prefix: str):
        return [listed.key async for listed in agent.objects(prefix)]

    @agent.on_alarm
    async def on_alarm(counter):
        if counter.key.startswith("hangs"):
            record("hangs")
            await asyncio.Event().wait()
        ring(counter)

    @agent.on_release
    async def save(release):
        if not release.lost and os.path.exists(saved := f"{os.environ['RECORD']}.save-{release.partition}"):
            with open(saved) as file:
                async with agent.object(file.read(), "released") as counter:
                    add(counter, {})

    record("start")
    uvicorn.run(app, port=int(os.environ["PORT"]), log_level="warning", timeout_graceful_shutdown=1)
else:
    import flask

    flask_app = flask.Flask(__name__)
    flask_app.wsgi_app = agent.wrap_wsgi(flask_app.wsgi_app)
    agent.on_alarm(ring)

    @flask_app.post("/count/<key>")
    def count_blocking(key):
        query = flask.request.args
        for _ in range(int(query.get("times", 1))):
            with agent.object(query.get("of", key)) as counter:
                state = add(counter, query)
        return state

    @flask_app.get("/keys/<prefix>")
    def keys_blocking(prefix):
        return [listed.key for listed in agent.objects(prefix)]
