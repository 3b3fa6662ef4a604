"""`LocalApi`: the requests of an application to its agent."""

import asyncio
import json
import math
import os
from collections import defaultdict
from collections.abc import Mapping
from dataclasses import dataclass, field
from functools import cached_property
from time import monotonic
from typing import Any, NamedTuple, TypeVar
from urllib.parse import quote

from .._async_http import AsyncHttpPool, within
from .._data import AsyncData, DataRequest
from .._errors import CallError, ClusterKitError, RefusedError, UnknownOutcomeError, UnservedError
from .._http import HttpPool, Response, with_query
from .._outcome import AttemptError, Outcome
from ._channel import Channel

T = TypeVar("T")

# A little more than the agent waits for another node.
TIMEOUT = 35.0

ERRORS = {Outcome.FATAL: RefusedError, Outcome.UNKNOWN: UnknownOutcomeError}


@dataclass(frozen=True, slots=True)
class Placement:
    """The ids of the nodes of a partition, and in `node` that of this node. Writes must reach the `write_set`.

    Acknowledge a write only if `in_sync`, which includes the primary, has at least `min_in_sync` nodes. With an agent
    that reports neither, they are empty and 0.
    """

    partition: int
    node: str
    primary: str | None
    replicas: list[str]
    write_set: list[str]
    in_sync: list[str] = field(default_factory=list)
    min_in_sync: int = 0


class Request(NamedTuple):
    """A request to the local API, which is sent after `delay`, and given up at the monotonic time `until`."""

    method: str
    path: str
    body: bytes | None
    headers: dict[str, str]
    delay: float = 0.0
    until: float = math.inf


class LocalApi(AsyncData):
    """No request is retried. A failure raises `RefusedError`, `UnservedError` or `UnknownOutcomeError`."""

    def __init__(self) -> None:
        self._http = AsyncHttpPool(None)
        self._channels: dict[asyncio.AbstractEventLoop, Channel] = {}
        # For each process, because forked workers must not share connections.
        self._blocking_http: defaultdict[int, HttpPool] = defaultdict(lambda: HttpPool(None))

    async def locate(self, key: str | bytes) -> Placement:
        """Returns where `key` is."""
        return _placement(await self._send("GET", with_query("/v1/locate", {"key": key})))

    async def placement(self, partition: int) -> Placement:
        """Returns where `partition` is. To replicate a write, call it after storing the write."""
        return _placement(await self._send("GET", f"/v1/partitions/{partition}"))

    async def report_load(self, partition: int, *, units: int = 0, size: int | None = None) -> None:
        """Adds `units` to the load of `partition`, and sets its `size` in bytes."""
        body = json.dumps({"units": units, "bytes": size}).encode()
        await self._send("POST", f"/v1/partitions/{partition}/load", body)

    async def to_node(self, node: str, path: str, document: Any = None, *, timeout: float = TIMEOUT) -> Any:
        """Posts JSON to `peer/{path}` below the hooks of the application on `node`, and returns its JSON."""
        return await self._post(f"/v1/nodes/{quote(node, safe='')}/{path}", document, timeout)

    async def to_primary(self, partition: int, path: str, document: Any = None, *, timeout: float = TIMEOUT) -> Any:
        """Does the same with the application that owns `partition`. It succeeds only if that owned it throughout."""
        return await self._post(f"/v1/partitions/{partition}/primary/{path}", document, timeout)

    @cached_property
    def _agent(self) -> tuple[str, dict[str, str]]:
        address, token = (os.environ.get(f"CLUSTERKIT_AGENT_{it}", "").strip() for it in ("API", "TOKEN"))
        if not address or not token:
            raise ClusterKitError("CLUSTERKIT_AGENT_API and CLUSTERKIT_AGENT_TOKEN must be set: run under the agent")
        address = address.removeprefix("http://").rstrip("/")
        return f"127.0.0.1:{address}" if address.isdecimal() else address, {"authorization": f"Bearer {token}"}

    def _channel(self) -> Channel:
        if not (channel := self._channels.get(loop := asyncio.get_running_loop())):
            self._channels = {other: kept for other, kept in self._channels.copy().items() if not other.is_closed()}
            channel = self._channels[loop] = Channel(*self._agent, TIMEOUT)
        return channel

    async def _post(self, path: str, document: Any, timeout: float) -> Any:
        headers = {"content-type": "application/json"}
        response = await self._send("POST", path, json.dumps(document).encode(), headers, timeout)
        return json.loads(response.body or "null")

    async def _data(self, request: DataRequest[T]) -> T:
        try:
            return request.read(await self._send(request.method, request.path, request.body, request.headers))
        except RefusedError as error:
            return request.recover(error)

    async def _send(
        self,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = TIMEOUT,
    ) -> Response:
        address, authorization = self._agent
        try:
            return await self._http.send(address, method, path, body, {**authorization, **(headers or {})}, timeout)
        except AttemptError as failure:
            raise call_error(method, path, failure) from failure

    async def _attempt(self, request: Request) -> Response | AttemptError:
        """Returns the response with any status, or why there is none."""
        try:
            sending = self._channel().send(request.method, request.path, request.body or b"", request.headers)
            return await (sending if request.until == math.inf else within(request.until - monotonic(), sending))
        except TimeoutError as error:
            return AttemptError(str(error))
        except AttemptError as failure:
            return failure

    def _attempt_blocking(self, request: Request) -> Response | AttemptError:
        (address, authorization), (method, path, body, headers, _, until) = self._agent, request
        try:
            http, until = self._blocking_http[os.getpid()], min(until, monotonic() + TIMEOUT)
            return http._exchange(address, method, path, body, authorization | headers, until)
        except AttemptError as failure:
            return failure


def call_error(method: str, path: str, failure: AttemptError, kind: type[CallError] | None = None) -> CallError:
    error = (kind or ERRORS.get(failure.outcome, UnservedError))(f"{method} {path}: {failure}")
    error.status = failure.status
    return error


def _placement(response: Response) -> Placement:
    found = json.loads(response.body)
    nodes = {name: [node["id"] for node in found.get(name, ())] for name in ("replicas", "write_set", "in_sync")}
    primary = found["primary"] and found["primary"]["id"]
    return Placement(found["partition"], found["node"], primary, min_in_sync=found.get("min_in_sync", 0), **nodes)
