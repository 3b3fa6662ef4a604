"""Single HTTP requests over a pool of keep-alive connections. `_client` routes and retries them."""

import http.client
import selectors
import ssl
import threading
from collections.abc import Mapping
from dataclasses import dataclass
from time import monotonic
from urllib.parse import quote, urlencode

from ._outcome import AttemptError, Outcome

CONNECT_TIMEOUT = 1.0
IDLE_TIMEOUT = 20.0
IDLE_MAX = 128
INTERIM_MAX = 1000
RESPONSE_MAX_BYTES = 64 << 20

OWNER_HEADER = "x-clusterkit-owner"


@dataclass(frozen=True, slots=True)
class Response:
    """A response with a status of 200 to 299. The names of the headers are in lower case."""

    status: int
    headers: Mapping[str, str]
    body: bytes


def with_query(path: str, params: Mapping[str, str | bytes] | None) -> str:
    return path + ("&" if "?" in path else "?") + urlencode(params, quote_via=quote) if params else path


class HttpPool:
    """Sends requests. With `tls`, it sends nothing before it has verified the server's certificate."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._tls, self._lock, self._is_closed = tls, threading.Lock(), False
        # The address, the connection, and the time of its last use; oldest first.
        self._idle: list[tuple[str, http.client.HTTPConnection, float]] = []

    def send(
        self, address: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str], timeout: float
    ) -> Response:
        """Returns a success, or raises `AttemptError`. Follows one redirect to the owner of the key."""
        until = monotonic() + timeout
        response = self._exchange(address, method, path, body, headers, until)
        if response.status == 307 and (owner := response.headers.get(OWNER_HEADER)):
            response = self._exchange(owner, method, path, body, headers, until)
        if not 200 <= response.status < 300:
            raise AttemptError.from_http(response.status, response.body, response.headers)
        return response

    def _exchange(
        self, address: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str], until: float
    ) -> Response:
        timeout = max(until - monotonic(), 0.001)
        connection = self._reuse(address) or self._connect(address, min(timeout, CONNECT_TIMEOUT))
        socket, is_reusable = connection.sock, False
        try:
            socket.settimeout(max(until - monotonic(), 0.001))
            connection.request(method, path, body, headers)
            socket.settimeout(max(until - monotonic(), 0.001))
            with connection.getresponse() as response:
                socket.settimeout(max(until - monotonic(), 0.001))
                content = response.read(RESPONSE_MAX_BYTES + 1)
                if len(content) > RESPONSE_MAX_BYTES or response.length:
                    raise AttemptError(f"the response is truncated, or has more than {RESPONSE_MAX_BYTES} bytes")
            is_reusable = not response.will_close
        except http.client.InvalidURL:
            raise ValueError(f"path is {path!r}, must be percent-encoded") from None
        except (OSError, http.client.HTTPException) as error:
            # If the server has vanished, each of its idle connections would cost another attempt.
            self._close_idle(address)
            raise AttemptError(repr(error), Outcome.UNKNOWN, unreachable=isinstance(error, TimeoutError)) from error
        finally:
            self._release(address, connection, is_reusable)
        return Response(response.status, {name.lower(): value for name, value in response.getheaders()}, content)

    def close(self) -> None:
        with self._lock:
            self._is_closed = True
            while self._idle:
                self._idle.pop()[1].close()

    def _connect(self, address: str, timeout: float) -> http.client.HTTPConnection:
        connection = (
            http.client.HTTPSConnection(address, timeout=timeout, context=self._tls)
            if self._tls
            else http.client.HTTPConnection(address, timeout=timeout)
        )
        connection.response_class = _FinalResponse
        try:
            connection.connect()
        except OSError as error:
            connection.close()
            raise AttemptError(
                f"cannot connect to {address}: {error}", Outcome.UNAVAILABLE, unreachable=True
            ) from error
        return connection

    def _reuse(self, address: str) -> http.client.HTTPConnection | None:
        with self._lock, selectors.DefaultSelector() as selector:
            while self._idle and self._idle[0][2] + IDLE_TIMEOUT < monotonic():
                self._idle.pop(0)[1].close()
            for at in reversed(range(len(self._idle))):
                if self._idle[at][0] == address:
                    connection = self._idle.pop(at)[1]
                    # If it is readable, the server has closed it, and a request on it would have an unknown outcome.
                    selector.register(connection.sock, selectors.EVENT_READ)
                    if not selector.select(0):
                        return connection
                    selector.unregister(connection.sock)
                    connection.close()
        return None

    def _close_idle(self, address: str) -> None:
        with self._lock:
            for idle_address, connection, _ in self._idle:
                if idle_address == address:
                    connection.close()
            self._idle = [idle for idle in self._idle if idle[0] != address]

    def _release(self, address: str, connection: http.client.HTTPConnection, is_reusable: bool) -> None:
        with self._lock:
            if is_reusable and not self._is_closed and len(self._idle) < IDLE_MAX:
                self._idle.append((address, connection, monotonic()))
            else:
                connection.close()


class _FinalResponse(http.client.HTTPResponse):
    """Skips interim responses, such as 102 and 103. `http.client` skips only 100."""

    def begin(self) -> None:
        for _ in range(INTERIM_MAX):
            super().begin()
            if self.status == 101:
                raise http.client.HTTPException("the server has switched protocols")
            if self.status >= 200:
                return
            # `begin` does nothing while the response has headers.
            self.headers = None  # type: ignore[assignment]
        raise http.client.HTTPException(f"more than {INTERIM_MAX} interim responses")
