"""`Channel`: the requests for objects on asyncio.

Each handler sends two, and through the general `_async_http` they cost more CPU than all the rest of it. The peer is
always our agent, whose responses have a `Content-Length` or no body, so reading them needs no HTTP parser.
"""

import asyncio
from time import monotonic
from typing import Any, cast

from .._async_http import _fail
from .._http import IDLE_MAX, Response, connect_error, split_address
from .._outcome import AttemptError


class Channel:
    """The connections of one event loop."""

    def __init__(self, address: str, headers: dict[str, str], timeout: float) -> None:
        self._address, self._fields, self._timeout = address, _fields({"host": address, **headers}), timeout
        self._loop = asyncio.get_running_loop()
        self._idle: list[_Connection] = []
        self._unsent: list[tuple[asyncio.Transport, bytes]] = []

    async def send(self, method: str, path: str, body: bytes, headers: dict[str, str]) -> Response:
        """Returns the response with any status, or raises `AttemptError`. The caller has escaped what it sends."""
        idle, now = self._idle, monotonic()
        # The event loop may have been stopped, or too busy to notice that the agent has closed an old connection.
        while idle and (idle[-1].transport.is_closing() or idle[-1].deadline < now):
            idle.pop().transport.abort()
        connection = idle.pop() if idle else await self._connect()
        connection.response = (_Read if method == "GET" else _Write)(loop=self._loop)
        connection.deadline, is_kept = now + self._timeout, False
        try:
            head = f"{method} {path} HTTP/1.1\r\n{self._fields}{_fields(headers)}content-length: {len(body)}\r\n\r\n"
            self._unsent.append((connection.transport, head.encode() + body))
            if len(self._unsent) == 1:
                # The requests of one iteration leave together, so the agent is woken once, and commits them together.
                self._loop.call_soon(self._flush)
            response = await connection.response
            # The agent closes a connection whose body it has not read.
            is_kept = len(idle) < IDLE_MAX and (response.status < 300 or not body)
            return response
        except (OSError, ValueError) as error:
            raise AttemptError(repr(error)) from error
        finally:
            if is_kept:
                idle.append(connection)
            else:
                connection.transport.abort()

    def _flush(self) -> None:
        for transport, request in self._unsent:
            if not transport.is_closing():
                transport.write(request)
        self._unsent.clear()

    async def _connect(self) -> "_Connection":
        try:
            transport, connection = await self._loop.create_connection(_Connection, *split_address(self._address, None))
            if transport.is_closing():
                raise ConnectionResetError("the agent has closed the connection")
        except OSError as error:
            raise connect_error(self._address, error) from error
        self._loop.call_later(self._timeout, connection.expire)
        return connection


class _Write(asyncio.Future[Response]):
    """Delays the cancellation of its task until the response, for up to `GRACE` seconds.

    Otherwise the unlock would overtake the write, and the next block would read the object just before it changes.
    `asyncio.shield` would cost a task.
    """

    GRACE, _is_cancelling = 1.0, False

    def cancel(self, msg: Any = None) -> bool:
        if not self._is_cancelling:
            self._is_cancelling = True
            self.get_loop().call_later(self.GRACE, super().cancel, msg)
        # The task then raises the cancellation when it wakes.
        return False


class _Read(_Write):
    """A read may wait long for its lock, and need only reach the queue before its unlock does."""

    GRACE = 0.2


class _Connection(asyncio.Protocol):
    def __init__(self) -> None:
        self.response: asyncio.Future[Response] | None = None
        self.deadline, self._received = 0.0, b""

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        self.transport = cast(asyncio.Transport, transport)

    def expire(self) -> None:
        """Closes the connection at the deadline of its last request. One timer serves all its requests."""
        if (left := self.deadline - monotonic()) > 0:
            asyncio.get_running_loop().call_later(left, self.expire)
        else:
            self.connection_lost(TimeoutError("the agent has not responded in time"))
            self.transport.abort()

    def data_received(self, data: bytes) -> None:
        if not self.response or self.response.done():
            return self.transport.abort()
        self._received += data
        head, end, body = self._received.partition(b"\r\n\r\n")
        if end:
            first, *lines = head.decode("latin-1").split("\r\n")
            headers = dict([line.split(": ", 1) for line in lines])
            status = int(first[len("HTTP/1.1 ") :][:3])
            if status == 204 or len(body) >= int(headers.get("content-length", "missing")):
                self._received = b""
                self.response.set_result(Response(status, headers, body))

    def connection_lost(self, error: Exception | None) -> None:
        if self.response:
            _fail(self.response, error or ConnectionResetError("the agent has closed the connection"))


def _fields(headers: dict[str, str]) -> str:
    return "".join([f"{name}: {value}\r\n" for name, value in headers.items()])
