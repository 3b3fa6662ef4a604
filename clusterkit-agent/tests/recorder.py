"""An application that records what it does as an owner, in the file RECORD. The argument says how it knows:

- `hooks`: from the hooks and the stream, with the standard library;
- `stream`: from the stream alone, so the agent must outlast each promise;
- `asgi`: from `clusterkit.agent`;
- `careless`: as `hooks`, but it ignores the time in the stream. A planted bug.

With `grpc`, it is an echo service that speaks nothing else.

All processes of a machine share the monotonic clock. A record has the time from before the check of the ownership.
"""

import asyncio
import json
import os
import signal
import sys
import threading
import time
import urllib.request
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

MODE, NODE, PORT = sys.argv[1], os.environ["NODE_ID"], int(os.environ["PORT"])
RECORD = os.open(os.environ["RECORD"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)
TICK = 0.02

lock, acquired, leased, ever = threading.Lock(), {}, {}, set()


def record(event, at=None, **fields):
    line = {"event": event, "at": at or time.monotonic(), "node": NODE, "pid": os.getpid(), **fields}
    os.write(RECORD, (json.dumps(line) + "\n").encode())


def describe(path, headers):
    partition, token = (int(headers.get(f"x-clusterkit-{it}", -1)) for it in ("partition", "fencing-token"))
    was_acquired = MODE == "stream" or (partition, token) in ever
    return dict(node=NODE, path=path, headers=headers, partition=partition, token=token, was_acquired=was_acquired)


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def do_POST(self):
        body, name = self.rfile.read(int(self.headers.get("content-length", 0))), self.headers["x-clusterkit-hook"]
        if name in (None, "peer"):
            return self.do_GET(body)
        if MODE == "stream":
            return self.respond(501, None)
        hook = json.loads(body)
        if os.path.exists(f"{os.environ['RECORD']}.hang-{name}"):
            threading.Event().wait()
        is_refused = os.path.exists(f"{os.environ['RECORD']}.refuse-{name}")
        with lock:
            record(f"refused {name}" if is_refused else name, **hook)
            if name == "acquired" and not is_refused:
                acquired[hook["partition"]] = hook["token"]
                ever.add((hook["partition"], hook["token"]))
            elif name == "release":
                acquired.pop(hook["partition"], None)
        self.respond(500 if is_refused else 200, None)

    def do_GET(self, body=b""):
        if self.path == "/healthy":
            return self.respond(500 if os.path.exists(f"{os.environ['RECORD']}.sick-{NODE}") else 200, None)
        headers = {name.lower(): value for name, value in self.headers.items()}
        self.respond(200, {**describe(self.path, headers), "body": body.decode(), "port": self.client_address[1]})

    def respond(self, status, document):
        body = json.dumps(document).encode()
        self.send_response(status)
        self.send_header("content-length", str(len(body)))
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(body)

    def log_message(self, *_):
        pass


def follow():
    headers = {"authorization": "Bearer " + os.environ["CLUSTERKIT_AGENT_TOKEN"]}
    request = urllib.request.Request(f"http://{os.environ['CLUSTERKIT_AGENT_API']}/v1/owned", headers=headers)
    while True:
        asked_at = time.monotonic()
        with suppress(Exception), urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as lines:
            for line in map(json.loads, lines):
                until = asked_at + line["until_ms"] / 1000
                with lock:
                    leased.update({int(partition): (token, until) for partition, token in line["partitions"].items()})
        time.sleep(0.1)


def work():
    while True:
        with lock:
            for partition, (token, until) in leased.items():
                at = time.monotonic()
                if (at < until or MODE == "careless") and (MODE == "stream" or acquired.get(partition) == token):
                    record("work", at, partition=partition, token=token)
        time.sleep(TICK)


def serve_asgi():
    import uvicorn
    from clusterkit.agent import Agent

    agent = Agent()

    @agent.on_acquired
    async def on_acquired(owned):
        ever.add((owned.partition, owned.token))

    @agent.job
    async def job(owned):
        while True:
            at = time.monotonic()
            if owned.is_valid:
                record("work", at, partition=owned.partition, token=owned.token)
            await asyncio.sleep(TICK)

    async def app(scope, receive, send):
        if scope["type"] == "websocket":
            await receive()
            await send({"type": "websocket.accept"})
            while text := (await receive()).get("text"):
                await send({"type": "websocket.send", "text": f"{NODE} {text}"})
            return
        await send({"type": "http.response.start", "status": 200})
        while scope["path"].startswith("/stream/"):
            await send({"type": "http.response.body", "body": f"{NODE}\n".encode(), "more_body": True})
            await asyncio.sleep(TICK)
        document = describe(scope["path"], {name.decode(): value.decode() for name, value in scope["headers"]})
        await send({"type": "http.response.body", "body": json.dumps(document).encode()})

    uvicorn.run(agent.wrap(app), port=PORT, lifespan="off", log_level="warning", timeout_graceful_shutdown=1)


def serve_grpc():
    from concurrent.futures import ThreadPoolExecutor

    import grpc

    def echo(requests, context):
        context.set_trailing_metadata([("token", dict(context.invocation_metadata())["x-clusterkit-fencing-token"])])
        return (NODE.encode() + b" " + it for it in requests)

    handlers = grpc.method_handlers_generic_handler("test.Echo", {"Echo": grpc.stream_stream_rpc_method_handler(echo)})
    server = grpc.server(ThreadPoolExecutor(8), [handlers])
    server.add_insecure_port(f"127.0.0.1:{PORT}")
    server.start()
    server.wait_for_termination()


def on_signal(number, _):
    record(signal.Signals(number).name)
    if number == signal.SIGTERM:
        os._exit(7)


record("start")
if MODE == "asgi":
    serve_asgi()
elif MODE == "grpc":
    serve_grpc()
else:
    signal.signal(signal.SIGTERM, on_signal)
    signal.signal(signal.SIGHUP, on_signal)
    for task in (follow, work):
        threading.Thread(target=task, daemon=True).start()
    ThreadingHTTPServer.request_queue_size = 128
    ThreadingHTTPServer(("127.0.0.1", PORT), Handler).serve_forever()
