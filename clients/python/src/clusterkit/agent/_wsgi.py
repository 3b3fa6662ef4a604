"""The middleware for WSGI: it serves the agent's hooks, and each `WsgiRequest` by the rules of `_request`."""

import inspect
import io
import json
import select
import sys
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from http.client import responses
from time import monotonic
from typing import Any

from .._errors import CallError
from ._block import ObjectBlock
from ._request import COMPARED_BYTES, IS_WRAPPED, ClientRequest, Reply, client_request, text_reply, unserved
from ._state import FORGED, StateApi, alarm_reply
from ._transaction import ResponseRecord
from ._values import VALUE_MAX_BYTES

Environ = dict[str, Any]
WsgiApp = Callable[[Environ, Any], Iterable[bytes]]

# The threads of a server that does not tell. Waitress has so many.
ASSUMED_THREADS = 4

# Only Linux reports a closed connection that still has data to read.
_CLOSED_BY_PEER = getattr(select, "POLLRDHUP", 0)


def wrap(api: StateApi, app: WsgiApp) -> WsgiApp:
    def wrapped(environ: Environ, start_response: Any) -> Iterable[bytes]:
        if IS_WRAPPED in environ or _is_served_by_asgi(environ):
            return app(environ, start_response)
        client_request.set(None)
        if reply := _serve_hook(api, environ, start_response):
            return _respond(start_response, reply)
        environ[IS_WRAPPED] = True
        try:
            return WsgiRequest(environ, start_response).serve(api, app)
        finally:
            del environ[IS_WRAPPED]

    return wrapped


def _is_served_by_asgi(environ: Environ) -> bool:
    """Returns whether a wrapped ASGI application has passed this request on. It has the lock of the response."""
    outer = client_request.get()
    if not (outer and outer.key) or isinstance(outer, WsgiRequest):
        return False
    return (outer.key, outer.target) == (environ.get("HTTP_IDEMPOTENCY_KEY"), _target(environ))


def _target(environ: Environ) -> tuple[str, ...]:
    return tuple(environ.get(name, "") for name in ("REQUEST_METHOD", "PATH_INFO", "QUERY_STRING"))


def _serve_hook(api: StateApi, environ: Environ, start_response: Any) -> Reply | None:
    """Returns `None` for a request that the application serves."""
    if not (hook := environ.get("HTTP_X_CLUSTERKIT_HOOK")):
        return text_reply(200, "") if "HTTP_X_CLUSTERKIT_PROBE" in environ else None
    token = environ.get("HTTP_X_CLUSTERKIT_HOOK_TOKEN", "").encode("latin-1")
    if not api._is_from_agent(token, environ.get("REMOTE_ADDR")):
        return FORGED
    if not api._has_hook(hook):
        return None
    body = json.loads(environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"])))
    processes, threads = (capacity := _capacity(start_response)) or (1, ASSUMED_THREADS)
    if api._hooks:
        reply = text_reply(500, "jobs and the hooks of partitions need ASGI")
    elif hook != "alarm":
        reply = text_reply(501, "the hooks of partitions need ASGI")
    elif inspect.iscoroutinefunction(api._on_alarm):
        reply = text_reply(500, "under WSGI, on_alarm must be a `def`, not an `async def`")
    else:
        # The agent limits the hooks of the node, but cannot choose their process, or end one that is overdue.
        reply = alarm_reply(api._ring_blocking(body, max(threads - 1, 1) if capacity else None))
    reply.headers.append(("x-clusterkit-workers", str(processes * threads)))
    return reply


def _capacity(start_response: Any) -> tuple[int, int] | None:
    """Returns the number of processes, and how many requests each serves at once."""
    try:
        gunicorn = start_response.__self__.cfg
        is_threaded = gunicorn.worker_class_str in ("sync", "gthread")
        return gunicorn.workers, gunicorn.threads if is_threaded else gunicorn.worker_connections
    except AttributeError:
        return None


class WsgiRequest(ClientRequest):
    # The arguments of `start_response`, until the server gets them.
    _start: tuple[Any, ...] = ()

    def __init__(self, environ: Environ, start_response: Any) -> None:
        super().__init__()
        self._environ, self._server_start = environ, start_response
        client_request.set(self)

    def serve(self, api: StateApi, app: WsgiApp) -> Iterable[bytes]:
        environ = self._environ
        if self.is_gone_blocking():
            return _respond(self._server_start, text_reply(503, "the client has gone during the wait for a worker"))
        length = int(environ.get("CONTENT_LENGTH") or (-1 if environ.get("wsgi.input_terminated") else 0))
        body = _Body(environ.get("wsgi.input"), length)
        if length:
            environ["wsgi.input"] = io.BufferedReader(body)
        if not (key := environ.get("HTTP_IDEMPOTENCY_KEY")):
            return self._run(app, None)
        self.identify(key, _target(environ))
        if self.key and api._identify_caller:
            self.name_caller(api._identify_caller(environ))
        names = [name for name in environ if name.startswith(("HTTP_", "CONTENT_"))]
        headers = {name.removeprefix("HTTP_").replace("_", "-").lower(): environ[name] for name in names}
        if not api._keeps_response(self, headers):
            return self._run(app, None)
        record = api._response_record(self, headers, body.read_ahead(COMPARED_BYTES))
        with ExitStack() as locked:
            try:
                locked.enter_context(ObjectBlock(api, record))
            except CallError as error:
                record.earlier = unserved(error)
            if not record.earlier:
                return self._run(app, record)
        # The thread keeps this request as its context, so a later block of a test would be taken for a replay.
        self.key = None
        # With a body unread, gunicorn would close the connection under the agent's next request.
        while body.read(COMPARED_BYTES):
            pass
        return _respond(self._server_start, record.earlier)

    def _run(self, app: WsgiApp, record: ResponseRecord | None) -> Iterable[bytes]:
        chunks = app(self._environ, self._start_response)
        if self.has_responded or not self._start or not (record or self.differences):
            self._begin_response()
            return chunks
        status, headers = int(self._start[0][:3]), list(self._start[1])
        is_whole = _is_whole(status, headers, chunks)
        reply = Reply(status, headers, b"".join(chunks) if is_whole else b"")
        if not is_whole and self.may_hold_stream(reply, 0, monotonic()):
            reply, is_whole = self._hold_stream(reply, chunks)
        if record and is_whole:
            # The thread keeps this request as its context, as in a test.
            record.reply, self.key = reply, None
        if (corrected := self.correct(reply, is_whole)) is not reply:
            self.has_responded = True
            return _Closing(_respond(self._server_start, corrected), chunks)
        self._begin_response()
        return _Closing([reply.body], chunks) if is_whole else chunks

    def _hold_stream(self, head: Reply, chunks: Iterable[bytes]) -> tuple[Reply, bool]:
        """Returns the response, and whether it is whole. If it is not, `correct` replaces it."""
        body, begun = bytearray(), monotonic()
        for chunk in chunks:
            body += chunk
            if not self.may_hold_stream(head, len(body), begun):
                return head, False
        return head._replace(body=bytes(body)), True

    def _start_response(self, status: str, headers: list[tuple[str, str]], exc_info: Any = None) -> Any:
        self._start = (status, headers, exc_info) if exc_info else (status, headers)
        if self.has_responded:
            self._begin_response()
        return self._write

    def _write(self, chunk: bytes) -> None:
        self._begin_response()
        self._server_write(chunk)

    def _begin_response(self) -> None:
        start, self._start, self.has_responded = self._start, (), True
        if start:
            self._server_write = self._server_start(*start)

    def is_gone_blocking(self) -> bool:
        socket = self._environ.get("gunicorn.socket") or self._environ.get("werkzeug.socket")
        if not socket or not _CLOSED_BY_PEER:
            return False
        with suppress(OSError, ValueError):
            # gevent's `poll` ignores the flag.
            monkey = sys.modules.get("gevent.monkey")
            poll = monkey.get_original("select", "poll")() if monkey else select.poll()
            poll.register(socket, _CLOSED_BY_PEER)
            return bool(poll.poll(0))
        return False


class _Body(io.RawIOBase):
    """The body of a request, with `length` bytes or, if that is negative, up to the end of `stream`."""

    def __init__(self, stream: Any, length: int) -> None:
        self._stream, self._left, self._ahead = stream, length, io.BytesIO()

    def read_ahead(self, size: int) -> bytes:
        while chunk := self._take(size - self._ahead.tell()):
            self._ahead.write(chunk)
        self._ahead.seek(0)
        return self._ahead.getvalue()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        chunk = self._ahead.read(len(buffer)) or self._take(len(buffer))
        buffer[: len(chunk)] = chunk
        return len(chunk)

    def _take(self, size: int) -> bytes:
        size = size if self._left < 0 else min(size, self._left)
        chunk: bytes = self._stream.read(size) if size else b""
        if size and not chunk and self._left > 0:
            # gunicorn reports a plain end, and the handler would store half a form.
            raise ConnectionResetError(f"the client has gone {self._left} bytes before the end of its request")
        self._left -= len(chunk)
        return chunk


class _Closing(list[bytes]):
    """A body in place of the application's. Frameworks end their request when the server closes it."""

    def __init__(self, chunks: list[bytes], replaced: object) -> None:
        super().__init__(chunks)
        self.close = getattr(replaced, "close", lambda: None)


def _is_whole(status: int, headers: list[tuple[str, str]], chunks: object) -> bool:
    """Returns whether the body is no stream, and is small enough to keep."""
    if length := next((value for name, value in headers if name.lower() == "content-length"), None):
        return int(length) <= VALUE_MAX_BYTES
    # Django sets the length only with its `CommonMiddleware`.
    return status == 204 or isinstance(chunks, list) or not getattr(chunks, "streaming", True)


def _respond(start_response: Any, reply: Reply) -> list[bytes]:
    start_response(f"{reply.status} {responses.get(reply.status, 'Unknown')}", list(reply.headers))
    return [reply.body]
