"""Single HTTP requests on asyncio, with the outcomes of `_http`. It needs the extra `asyncio`."""

import ssl
from collections.abc import Mapping

from ._http import CONNECT_TIMEOUT, IDLE_MAX, IDLE_TIMEOUT, OWNER_HEADER, RESPONSE_MAX_BYTES, Response
from ._outcome import AttemptError, Outcome

try:
    import httpx
except ImportError as error:
    raise ImportError("this module needs httpx: install `clusterkit[asyncio]`") from error


class AsyncHttpPool:
    """Sends requests. With `tls`, it sends nothing before it has verified the server's certificate."""

    def __init__(self, tls: ssl.SSLContext | None) -> None:
        self._scheme = "https" if tls else "http"
        limits = httpx.Limits(max_connections=None, max_keepalive_connections=IDLE_MAX, keepalive_expiry=IDLE_TIMEOUT)
        # Without `tls`, a context that trusts nothing is never used, and saves loading the certificates of the system.
        verify = tls or ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        # Not a client: it would log each request, and keep cookies.
        self._transport = httpx.AsyncHTTPTransport(verify=verify, limits=limits, trust_env=False)

    async def send(
        self, address: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str], timeout: float
    ) -> Response:
        """Returns a success, or raises `AttemptError`. Follows one redirect to the owner of the key."""
        response = await self._exchange(address, method, path, body, headers, timeout)
        if response.status == 307 and (owner := response.headers.get(OWNER_HEADER)):
            response = await self._exchange(owner, method, path, body, headers, timeout)
        if not 200 <= response.status < 300:
            raise AttemptError.from_http(response.status, response.body, response.headers)
        return response

    async def open(
        self, address: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str], timeout: float
    ) -> httpx.Response:
        """Returns a response whose body has not been read. The caller closes it."""
        # The connect must fail before the caller's own timeout, which would be an unknown outcome.
        timeouts = httpx.Timeout(timeout, connect=min(timeout * 0.9, CONNECT_TIMEOUT)).as_dict()
        url = f"{self._scheme}://{address}{path}"
        request = httpx.Request(method, url, content=body, headers=headers, extensions={"timeout": timeouts})
        return await self._transport.handle_async_request(request)

    async def _exchange(
        self, address: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str], timeout: float
    ) -> Response:
        try:
            response, content = await self.open(address, method, path, body, headers, timeout), bytearray()
            try:
                async for chunk in response.aiter_raw():
                    content += chunk
                    if len(content) > RESPONSE_MAX_BYTES:
                        raise AttemptError(f"the response has more than {RESPONSE_MAX_BYTES} bytes")
            finally:
                await response.aclose()
        except (httpx.ConnectError, httpx.ConnectTimeout) as error:
            message = f"cannot connect to {address}: {error!r}"
            raise AttemptError(message, Outcome.UNAVAILABLE, unreachable=True) from error
        except httpx.TransportError as error:
            raise AttemptError(repr(error), unreachable=isinstance(error, httpx.TimeoutException)) from error
        return Response(response.status_code, dict(response.headers), bytes(content))

    async def close(self) -> None:
        await self._transport.aclose()
