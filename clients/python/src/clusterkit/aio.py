"""`AsyncClient`: the client for asyncio. It shares all rules with `Client`."""

import asyncio
from collections.abc import Awaitable, Callable, Iterable, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

from ._async_http import AsyncHttpPool, read_body_async, within
from ._client import Client
from ._content import Body, Headers, close_body, normalise_headers
from ._data import AsyncData, DataRequest
from ._errors import RefusedError
from ._http import NoTlsError, Response, with_query
from ._topology import ReadFrom, Target, Topology

__all__ = ["AsyncClient"]

T = TypeVar("T")

# The calls that wait for a new route at once. Further ones wait for these, which all end when it arrives.
WAITING_MAX = 64


class AsyncClient(AsyncData):
    """A client of one cluster, for one event loop. Its methods are those of `Client`, which documents them."""

    def __init__(self, client: Client) -> None:
        """Takes over `client`, which `close` closes."""
        self._client, self._http = client, AsyncHttpPool(client._tls)
        self._threads = ThreadPoolExecutor(WAITING_MAX, "clusterkit-call")

    @classmethod
    async def connect(cls, seeds: str | Iterable[str], **options: Any) -> "AsyncClient":
        """Fetches the topology, and starts to watch for changes. The `options` are those of `Client`."""
        connecting = asyncio.ensure_future(asyncio.to_thread(Client, seeds, **options))
        try:
            return cls(await asyncio.shield(connecting))
        except asyncio.CancelledError:
            # Nothing interrupts the thread.
            connecting.add_done_callback(_close_unwanted)
            raise

    async def __aenter__(self) -> "AsyncClient":
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        await asyncio.to_thread(self._client.close)
        await self._http.close()

    @property
    def topology(self) -> Topology:
        return self._client.topology

    def locate(self, key: str | bytes) -> Target:
        return self._client.locate(key)

    async def call(
        self,
        key: str | bytes,
        attempt: Callable[[Target, float], Awaitable[T]],
        *,
        idempotent: bool = False,
        read_from: ReadFrom = ReadFrom.PRIMARY,
        deadline: float | None = None,
    ) -> T:
        """Awaits `attempt(target, timeout)`, and cancels it after `timeout`. A cancelled call may have taken effect."""
        call = self._client._start(key, idempotent, read_from, deadline, self._client._attempt_timeout)
        return await call.send_async(lambda target, timeout: within(timeout, attempt(target, timeout)), self._threads)

    async def request(
        self,
        key: str | bytes,
        method: str,
        path: str,
        *,
        params: Mapping[str, str | bytes] | None = None,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        service: str | None = None,
        idempotent: bool = False,
        deduplicated: bool = False,
        read_from: ReadFrom = ReadFrom.PRIMARY,
        deadline: float | None = None,
    ) -> Response:
        client, given = self._client, normalise_headers(headers)
        call = client._start(key, idempotent, read_from, deadline, client._attempt_timeout)
        content = await read_body_async(body, call.until)
        try:
            if deduplicated:
                client._deduplicate(call, given)
            attempt = self._http_attempt(method, with_query(path, params), content, given, service, call.until)
            return await call.send_async(attempt, self._threads)
        finally:
            close_body(content)

    async def _data(self, request: DataRequest[T]) -> T:
        call = self._client._start_data(request)
        body = await read_body_async(request.body, call.until)
        attempt = self._http_attempt(request.method, request.path, body, request.headers, None, call.until)
        try:
            return request.read(await call.send_async(attempt, self._threads))
        except RefusedError as error:
            return request.recover(error)
        finally:
            close_body(body)

    def _http_attempt(
        self, method: str, path: str, body: Body, given: Headers, service: str | None, deadline: float
    ) -> Callable[[Target, float], Awaitable[Response]]:
        async def attempt(target: Target, timeout: float) -> Response:
            client, headers = self._client, self._client._headers(target, given)
            address, full_path = client._destination(target, service, path)
            try:
                return await self._http.send(address, method, full_path, body, headers, timeout, deadline)
            except NoTlsError:
                if not client._detect_agent(target, service, address):
                    raise
            return await attempt(target, timeout)

        return attempt


def _close_unwanted(connecting: "asyncio.Future[Client]") -> None:
    if not connecting.cancelled() and not connecting.exception():
        connecting.result().close()
