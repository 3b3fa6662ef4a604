"""`Agent`: an ASGI middleware that turns the agent's HTTP hooks into coroutines, and starts and stops jobs."""

import asyncio
import json
import os
import secrets
import threading
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any, TypeVar

from .._outcome import NO_EFFECT_HEADER
from . import _wsgi
from ._asgi_request import App, AsgiRequest, Message, Receive, Send, respond
from ._jobs import Owned, cancel, join_threads, log, supervise
from ._leases import leases
from ._request import IS_WRAPPED, client_request, text_reply
from ._state import FORGED, StateApi, alarm_reply
from ._wsgi import WsgiApp

T = TypeVar("T")
Hook = Callable[[T], Awaitable[None]]

HOOK_HEADER, PROBE_HEADER = b"x-clusterkit-hook", b"x-clusterkit-probe"

# The key in a scope of an event that is set when a hook has passed the other middlewares.
ARRIVED = "clusterkit.arrived"

# Without any of these hooks, the application keeps all that it remembers of a partition which has moved away.
ENDING_HOOKS = ("release", "delete", "job")

HOOK_MAX_BYTES = 1 << 20

RECONNECT_DELAY = 0.05

# How long the application's shutdown waits for the threads of jobs: half of the agent's time from SIGTERM to SIGKILL.
SHUTDOWN_TIMEOUT = 5.0

# The close code of a WebSocket.
TRY_AGAIN_LATER = 1013


@dataclass(frozen=True, slots=True)
class Release:
    """The end of an ownership. If it is `lost`, another node may own the partition already."""

    partition: int
    token: int
    lost: bool


@dataclass(frozen=True, slots=True)
class Copy:
    """A partition that this node must copy. `sources` has the ids of the nodes that are in sync."""

    partition: int
    sources: list[str]
    behind_since: int | None


class Agent(StateApi):
    """The agent of this process. Register coroutines with the decorators, and call `app.add_middleware(agent.wrap)`.

    Hooks of one partition never overlap: one that the agent has given up is cancelled when the next arrives.
    """

    def __init__(self) -> None:
        super().__init__()
        self._owned: dict[int, Owned] = {}
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._jobs: dict[int, asyncio.Task[None]] = {}
        # The last ownership of each partition, whose threads may still run.
        self._released: dict[int, Owned] = {}
        # The event loop for whose jobs a thread renews the leases.
        self._following: asyncio.AbstractEventLoop | None = None
        self._is_shut_down = False
        self._shield: App | None = None
        self._nonce = secrets.token_hex(8).encode()
        self._has_state = os.environ.get("CLUSTERKIT_AGENT_STATE", "").strip().lower() in ("1", "true", "yes", "on")

    def on_acquired(self, hook: Hook[Owned]) -> Hook[Owned]:
        """Runs before the partition gets requests, and before its job."""
        return self._register("acquired", hook)

    def on_release(self, hook: Hook[Release]) -> Hook[Release]:
        """Runs after its job has ended. Keep the data: this node may still be a replica, or the owner again."""
        return self._register("release", hook)

    def on_copy(self, hook: Hook[Copy]) -> Hook[Copy]:
        """Returns when this node has every write of the partition."""
        return self._register("copy", hook)

    def on_delete(self, hook: Hook[int]) -> Hook[int]:
        """Deletes the partition with this number."""
        return self._register("delete", hook)

    def job(self, job: Hook[Owned]) -> Hook[Owned]:
        """Runs for each owned partition, again whenever it ends. It is cancelled before another node can own that."""
        return self._register("job", job)

    def wrap(self, app: App) -> App:
        """Returns `app` with the hooks."""

        async def wrapped(scope: Message, receive: Receive, send: Send) -> None:
            if scope["type"] == "lifespan":
                self._shield_hooks(scope.get("app"), wrapped)
                return await app(scope, lambda: self._receive_lifespan(receive), send)
            if scope["type"] not in ("http", "websocket"):
                return await app(scope, receive, send)
            # An application that has only objects may have several workers.
            send_marked = self._marking(send) if self._hooks or not self._has_state else send
            headers = dict(scope["headers"])
            partition = headers.get(b"x-clusterkit-partition")
            if HOOK_HEADER in headers and await self._serve_hook(scope, headers, receive, send_marked):
                return
            if PROBE_HEADER in headers:
                await respond(send_marked, text_reply(200, ""))
            elif not partition or not self._hooks or int(partition) in self._owned:
                if scope["type"] == "websocket":
                    # Its messages are not attempts of its handshake.
                    client_request.set(None)
                    await app(scope, receive, send_marked)
                elif IS_WRAPPED in scope:
                    await app(scope, receive, send_marked)
                elif b"idempotency-key" in headers:
                    scope[IS_WRAPPED] = True
                    await AsgiRequest(receive, send_marked).serve_once(self, app, scope)
                else:
                    await AsgiRequest(receive, send_marked).serve(app, scope)
            elif scope["type"] == "websocket":
                # Only an accepted handshake has headers in every server.
                await send_marked({"type": "websocket.accept"})
                await send({"type": "websocket.close", "code": TRY_AGAIN_LATER})
            else:
                text = f"this process has not acquired partition {int(partition)}: does the agent run with --hooks?"
                await respond(send_marked, text_reply(503, text, (NO_EFFECT_HEADER, "1")))

        return wrapped

    def wrap_wsgi(self, app: WsgiApp) -> WsgiApp:
        """Returns `app` with alarms and request ids, for Flask and Django."""
        return _wsgi.wrap(self, app)

    async def _serve_hook(self, scope: Message, headers: dict[bytes, bytes], receive: Receive, send: Send) -> bool:
        """Returns false for a hook that the application serves itself."""
        client_request.set(None)
        if ARRIVED in scope:
            scope[ARRIVED].set()
        hook, (address, _) = headers[HOOK_HEADER].decode("latin-1"), scope.get("client") or (None, None)
        if not self._is_from_agent(headers.get(b"x-clusterkit-hook-token", b""), address):
            await respond(send, FORGED)
        elif not self._has_hook(hook):
            return False
        elif hook == "alarm":
            failure = await _until_disconnect(self._ring(json.loads(await _read_body(receive))), receive)
            await respond(send, alarm_reply(failure))
        else:
            await respond(send, text_reply(*await self._call(hook, json.loads(await _read_body(receive)))))
        return True

    def _shield_hooks(self, starlette: Any, wrapped: App) -> None:
        """Lets hooks reach `wrapped` even if a later middleware, such as a login check, refuses them.

        They first take the usual way, because a hook may need what a middleware sets up.
        """
        middlewares, stack = getattr(starlette, "user_middleware", None), getattr(starlette, "middleware_stack", None)
        if not middlewares or middlewares[0].cls == self.wrap or stack is None or stack is self._shield:
            return

        async def shield(scope: Message, receive: Receive, send: Send) -> None:
            headers = dict(scope["headers"]) if scope["type"] == "http" else {}
            if not self._has_hook(headers.get(HOOK_HEADER, b"").decode("latin-1")):
                await (wrapped if PROBE_HEADER in headers else stack)(scope, receive, send)
                return
            body, arrived = await _read_body(receive), asyncio.Event()

            async def send_unless_refused(message: Message) -> None:
                if arrived.is_set():
                    await send(message)

            try:
                await stack({**scope, ARRIVED: arrived}, _repeating(body, receive), send_unless_refused)
            except Exception:
                if arrived.is_set():
                    raise
            if not arrived.is_set():
                await wrapped(scope, _repeating(body, receive), send)

        starlette.middleware_stack = self._shield = shield

    def _marking(self, send: Send) -> Send:
        """Adds the header by whose change the agent notices a new worker behind the same socket."""
        # Workers that were forked after the import share the nonce.
        instance = (b"x-clusterkit-instance", b"%s-%d" % (self._nonce, os.getpid()))

        async def send_marked(message: Message) -> None:
            if message["type"] in ("http.response.start", "websocket.accept"):
                message = {**message, "headers": [*message.get("headers", ()), instance]}
            await send(message)

        return send_marked

    async def _receive_lifespan(self, receive: Receive) -> Message:
        """Stops the jobs before the application closes what they use."""
        message = await receive()
        self._is_shut_down = message["type"] == "lifespan.shutdown"
        if self._is_shut_down:
            self._following = None
            await asyncio.gather(*map(self._stop_job, self._owned))
            await join_threads([*self._owned.values(), *self._released.values()], SHUTDOWN_TIMEOUT)
        return message

    def _register(self, name: str, hook: Hook[T]) -> Hook[T]:
        if self._hooks.setdefault(name, hook) is not hook:
            raise ValueError(f"{name} is registered already, and can be only once")
        return hook

    async def _call(self, name: str, body: dict[str, Any]) -> tuple[int, str]:
        async def after(earlier: asyncio.Task[None] | None) -> None:
            if earlier:
                await cancel(earlier)
            await self._run(name, body)

        # The agent decides whether a missing hook is needed. Jobs and requests depend on the other two.
        if not self._hooks or (name in ("copy", "delete") and name not in self._hooks):
            return 501, f"the application has no hook {name}"
        partition = body["partition"]
        task = self._calls[partition] = asyncio.create_task(after(self._calls.get(partition)))
        await asyncio.wait([task])
        if task.cancelled():
            return 500, "a later hook has replaced this one"
        if error := task.exception():
            log.error("the hook %s of partition %d has failed", name, partition, exc_info=error)
            return 500, repr(error)
        if name == "release" and self._hooks.keys().isdisjoint(ENDING_HOOKS):
            return 501, "the application has no hook release"
        return 200, ""

    async def _run(self, name: str, body: dict[str, Any]) -> None:
        partition, hook = body["partition"], self._hooks.get(name, _nothing)
        if name == "copy":
            await hook(Copy(partition, [it["id"] for it in body["sources"]], body["behind_since"]))
        elif name == "delete":
            await hook(partition)
        elif name == "release":
            await self._stop_job(partition)
            # A new agent releases every partition.
            if owned := self._owned.get(partition):
                await hook(Release(partition, owned.token, body["lost"]))
                self._released[partition] = self._owned.pop(partition)
            # After the hook, which may be what ends the threads. The next owner waits for the response, but after a
            # loss only until the end of the lease.
            if owned := self._released.get(partition):
                await join_threads([owned], owned._remaining() if body["lost"] else None)
        else:
            await self._stop_job(partition)
            owned = self._owned[partition] = Owned(partition, body["token"])
            await hook(owned)
            if (job := self._hooks.get("job")) and not self._is_shut_down:
                if self._following is not (loop := asyncio.get_running_loop()):
                    arguments = (loop, *self._agent)  # Fails without the local API.
                    self._following = loop
                    threading.Thread(target=self._follow, args=arguments, name="clusterkit-leases", daemon=True).start()
                self._jobs[partition] = asyncio.create_task(supervise(job, owned))

    async def _stop_job(self, partition: int) -> None:
        if job := self._jobs.get(partition):
            await cancel(job)
            self._jobs.pop(partition, None)
        if owned := self._owned.get(partition):
            owned._is_released = True

    def _follow(self, loop: asyncio.AbstractEventLoop, address: str, headers: dict[str, str]) -> None:
        """Renews the ownerships, in a thread."""

        def is_needed() -> bool:
            return self._following is loop and not loop.is_closed()

        is_logged = False
        while is_needed():
            try:
                for until, tokens in leases(address, headers):
                    if not is_needed():
                        return
                    is_logged = False
                    for partition, owned in self._owned.copy().items():
                        if tokens.get(str(partition)) == owned.token:
                            owned._renew(until)
            except Exception as error:
                if not is_logged:
                    log.warning("jobs will stop, because the agent does not renew their ownership: %r", error)
                is_logged = True
            time.sleep(RECONNECT_DELAY)


async def _until_disconnect(hook: Awaitable[Exception | None], receive: Receive) -> Exception | None:
    """Cancels a hook that the agent has given up, which would keep its object for as long as it hangs."""
    running, disconnect = asyncio.ensure_future(hook), asyncio.ensure_future(receive())
    try:
        await asyncio.wait([running, disconnect], return_when=asyncio.FIRST_COMPLETED)
        return running.result() if running.done() else TimeoutError("cancelled")
    finally:
        running.cancel()
        disconnect.cancel()


async def _nothing(_: object) -> None:
    pass


async def _read_body(receive: Receive) -> bytes:
    body, has_more = b"", True
    while has_more and len(body) < HOOK_MAX_BYTES:
        message = await receive()
        body, has_more = body + message.get("body", b""), message.get("more_body", False)
    return body


def _repeating(body: bytes, receive: Receive) -> Receive:
    unread: list[Message] = [{"type": "http.request", "body": body}]

    async def receive_again() -> Message:
        return unread.pop() if unread else await receive()

    return receive_again
