"""Handlers and hooks that wait, fail, block or crash: in FastAPI with the argument `asgi`, and otherwise in Django.

A block records `begins`, and then runs until the file `RECORD.go` exists. The hooks of the keys `blocks`, `crashes` and
`fails` do that instead, until `RECORD.mended` exists. FastAPI refuses requests without `?user`.
"""

import asyncio
import json
import logging
import os
import sys
import time

from clusterkit.agent import Agent

agent = Agent()


def record(event, **fields):
    line = {"event": event, "at": time.monotonic(), "node": os.environ["NODE_ID"], "pid": os.getpid(), **fields}
    with open(os.environ["RECORD"], "a") as file:
        file.write(json.dumps(line) + "\n")


def has(flag):
    return os.path.exists(f"{os.environ['RECORD']}.{flag}")


def work(found):
    """Yields the times to sleep."""
    record("begins", key=found.key)
    if not has("mended"):
        assert found.key != "fails"
        if found.key == "crashes":
            os._exit(1)
        if found.key == "blocks":
            time.sleep(3600)
    while not has("go"):
        yield 0.05
    found.state["count"] = found.state.get("count", 0) + 1


if sys.argv[1:] == ["asgi"]:
    import uvicorn
    from fastapi import FastAPI, Response

    app = FastAPI()
    app.add_middleware(agent.wrap)

    @app.middleware("http")
    async def login(request, following):
        return await following(request) if "user" in request.query_params else Response("log in", 401)

    @agent.on_alarm
    async def run(found):
        for delay in work(found):
            await asyncio.sleep(delay)

    @app.post("/work/{key}")
    async def handle(key: str, of: str = ""):
        record("arrives")
        async with agent.object(of or key) as found:
            await run(found)
        return found.state

    record("start")
    uvicorn.run(app, port=int(os.environ["PORT"]), log_level="warning", timeout_graceful_shutdown=1)
else:
    from django.conf import settings
    from django.core.wsgi import get_wsgi_application
    from django.http import HttpResponse
    from django.urls import path

    settings.configure(
        ALLOWED_HOSTS=["shop"], ROOT_URLCONF=__name__, MIDDLEWARE=["django.middleware.common.CommonMiddleware"]
    )

    def upload(request, key):
        size = len(request.read())
        with agent.object(key) as found:
            found.state = size
        return HttpResponse(size)

    urlpatterns = [path("page/<key>", lambda _, key: HttpResponse(key)), path("upload/<key>", upload)]
    application = agent.wrap_wsgi(get_wsgi_application())
    logging.getLogger("django.security.DisallowedHost").addFilter(lambda _: record("error"))

    @agent.on_alarm
    def run_blocking(found):
        for delay in work(found):
            time.sleep(delay)
