"""`Agent`: an ASGI middleware that turns the agent's HTTP hooks into coroutines, and starts and stops jobs."""

import asyncio
import json
import secrets
from collections.abc import Awaitable, Callable, MutableMapping
from dataclasses import dataclass
from typing import Any, TypeVar

from ._api import LocalApi
from ._jobs import Owned, cancel, log, supervise

Message = MutableMapping[str, Any]
Receive = Callable[[], Awaitable[Message]]
Send = Callable[[Message], Awaitable[None]]
App = Callable[[Message, Receive, Send], Awaitable[None]]

T = TypeVar("T")
Hook = Callable[[T], Awaitable[None]]

RECONNECT_DELAY = 0.2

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


class Agent(LocalApi):
    """The agent of this process. Register coroutines with the decorators, and call `app.add_middleware(agent.wrap)`.

    Hooks of one partition never overlap: one that the agent has given up is cancelled when the next arrives.
    """

    def __init__(self) -> None:
        super().__init__()
        self._hooks: dict[str, Hook[Any]] = {}
        self._owned: dict[int, Owned] = {}
        self._calls: dict[int, asyncio.Task[None]] = {}
        self._jobs: dict[int, asyncio.Task[None]] = {}
        self._following: asyncio.Task[None] | None = None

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
        # By a change of this header, the agent notices a new worker process behind the same socket.
        instance = (b"x-clusterkit-instance", secrets.token_hex(8).encode())

        async def wrapped(scope: Message, receive: Receive, send: Send) -> None:
            if scope["type"] not in ("http", "websocket"):
                return await app(scope, receive, send)

            async def send_marked(message: Message) -> None:
                if message["type"] in ("http.response.start", "websocket.accept"):
                    message = {**message, "headers": [*message.get("headers", ()), instance]}
                await send(message)

            headers = dict(scope["headers"])
            hook, partition = headers.get(b"x-clusterkit-hook", b"").decode(), headers.get(b"x-clusterkit-partition")
            if hook in ("acquired", "release", "copy", "delete"):
                await _respond(send_marked, *await self._call(hook, await _read_json(receive)))
            elif not partition or not self._hooks or int(partition) in self._owned:
                await app(scope, receive, send_marked)
            elif scope["type"] == "websocket":
                # Only an accepted handshake has headers in every server.
                await send_marked({"type": "websocket.accept"})
                await send({"type": "websocket.close", "code": TRY_AGAIN_LATER})
            else:
                text = f"this process has not acquired partition {int(partition)}: does the agent run with --hooks?"
                await _respond(send_marked, 503, text)

        return wrapped

    def _register(self, name: str, hook: Hook[T]) -> Hook[T]:
        if self._hooks.setdefault(name, hook) is not hook:
            raise ValueError(f"{name} is registered already, and can be only once")
        return hook

    async def _call(self, name: str, body: dict[str, Any]) -> tuple[int, str]:
        async def after(earlier: asyncio.Task[None] | None) -> None:
            if earlier:
                await cancel(earlier)
            await self._run(name, body)

        partition = body["partition"]
        task = self._calls[partition] = asyncio.create_task(after(self._calls.get(partition)))
        await asyncio.wait([task])
        if task.cancelled():
            return 500, "a later hook has replaced this one"
        if error := task.exception():
            log.error("the hook %s of partition %d has failed", name, partition, exc_info=error)
            return 500, repr(error)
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
                owned._until = 0
                await hook(Release(partition, owned.token, body["lost"]))
                del self._owned[partition]
        else:
            await self._stop_job(partition)
            owned = self._owned[partition] = Owned(partition, body["token"])
            await hook(owned)
            if job := self._hooks.get("job"):
                _ = self._agent  # Fails without the local API.
                self._following = self._following or asyncio.create_task(self._follow())
                self._jobs[partition] = asyncio.create_task(supervise(job, owned))

    async def _stop_job(self, partition: int) -> None:
        if job := self._jobs.pop(partition, None):
            await cancel(job)

    async def _follow(self) -> None:
        """Renews the ownerships that have a job."""
        is_logged = False
        while True:
            try:
                async for until, tokens in self._leases():
                    is_logged = False
                    for partition in self._jobs:
                        if tokens.get(str(partition)) == self._owned[partition].token:
                            self._owned[partition]._renew(until)
            except Exception as error:
                if not is_logged:
                    log.warning("jobs will stop, because the agent does not renew their ownership: %r", error)
                is_logged = True
            await asyncio.sleep(RECONNECT_DELAY)


async def _nothing(_: object) -> None:
    pass


async def _read_json(receive: Receive) -> Any:
    body, has_more = b"", True
    while has_more:
        message = await receive()
        body, has_more = body + message.get("body", b""), message.get("more_body", False)
    return json.loads(body)


async def _respond(send: Send, status: int, text: str) -> None:
    body = text.encode()
    headers = [(b"content-type", b"text/plain; charset=utf-8"), (b"content-length", b"%d" % len(body))]
    await send({"type": "http.response.start", "status": status, "headers": headers})
    await send({"type": "http.response.body", "body": body})
