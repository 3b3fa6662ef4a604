"""`ClientRequest`: the request that a handler serves, and the rules by which its response describes what is stored.

A retry gets the first response, which `_transaction.ResponseRecord` keeps. If that is lost, the handler runs again on
the objects as it first found them. `_asgi_request` and `_wsgi` connect this to their servers.
"""

import hashlib
import json
import re
import zlib
from collections.abc import Mapping
from contextlib import AbstractContextManager, nullcontext, suppress
from contextvars import ContextVar
from time import monotonic
from typing import NamedTuple

from .._errors import CallError, RefusedError, UnservedError
from .._outcome import NO_EFFECT_HEADER
from ._quotes import quotes
from ._values import VALUE_MAX_BYTES

# The agent names the key under which a response is kept.
RESPONSE_KEY_HEADER = "x-clusterkit-key"

# Marks a scope or an environ, because an application may be wrapped twice.
IS_WRAPPED = "clusterkit.is_wrapped"

# So much of a body is compared with the first attempt's, besides its length.
COMPARED_BYTES = 1 << 20

# For how long the stream of a replay is held back, to see whether it ends without quoting a difference.
STREAM_TIMEOUT = 2.0

# A kept response passes no login check, so it goes only to a client with the same credentials.
_IDENTIFYING_HEADER = re.compile(
    "auth|cookie|token|key$|secret|session|user(?!-agent)|tenant|email|cert|jwt|signature|forwarded-host|accept-encoding"
)
_OWN_HEADERS = ("x-clusterkit-", "idempotency-key")

# What proxies, tracing and the transfer change between attempts. Any other header may name the caller.
_VARYING_HEADER = re.compile(
    "host|via|forwarded|x-forwarded-(for|port|proto|scheme|server)|x-real-ip|cf-(ray|connecting-ip)|x-envoy-.*"
    "|traceparent|tracestate|baggage|b3|x-b3-.*|sentry-trace|x-amzn-trace-id|x-cloud-trace-context"
    "|x-(request|correlation)-id|connection|keep-alive|te|expect|transfer-encoding|content-(length|type)"
    "|idempotency-key|x-clusterkit-(?!caller).*"
)


class AbandonedError(UnservedError):
    """The client has gone while its request waited for a busy object."""


class AlreadyAppliedError(RefusedError):
    """A request that can only be replayed has reached a new block."""


class Reply(NamedTuple):
    """A whole response to a client. Its headers are ISO 8859-1."""

    status: int
    headers: list[tuple[str, str]]
    body: bytes

    def header(self, name: str) -> str:
        return next((value for found, value in self.headers if found.lower() == name), "")

    def text(self) -> str:
        """Returns the body without its compression. Raises `ValueError` if that is no text, or is too large."""
        if not (encoding := self.header("content-encoding")):
            return self.body.decode()
        # These window bits accept both gzip and deflate.
        decompressor = zlib.decompressobj(32 + zlib.MAX_WBITS)
        with suppress(zlib.error):
            body = decompressor.decompress(self.body, VALUE_MAX_BYTES)
            if decompressor.eof:
                return body.decode()
        raise ValueError(f"cannot read a body with the encoding {encoding}")

    def with_body(self, body: bytes) -> "Reply":
        outdated = ("content-encoding", "content-length", "etag")
        kept = [header for header in self.headers if header[0].lower() not in outdated]
        return Reply(self.status, [*kept, ("content-length", str(len(body)))], body)


def problem(status: int, code: str, message: str, *headers: tuple[str, str]) -> Reply:
    body = json.dumps({"code": code, "message": message}).encode()
    return Reply(status, [("content-type", "application/json"), *headers], b"").with_body(body)


def text_reply(status: int, text: str, *headers: tuple[str, str]) -> Reply:
    return Reply(status, [("content-type", "text/plain; charset=utf-8"), *headers], b"").with_body(text.encode())


def unserved(error: CallError) -> Reply:
    """Returns the response to a request whose handler has not begun."""
    return problem(503, "not_ready", str(error), (NO_EFFECT_HEADER, "1"))


OTHER_REQUEST = problem(422, "idempotency_key_reused", "this Idempotency-Key belongs to a request with another body")
ALREADY_APPLIED = problem(
    409,
    "already_applied",
    "a request with this id was applied, and its response cannot be reproduced: read the state instead of retrying",
)


def other_caller(header: str) -> Reply:
    message = (
        f"this Idempotency-Key belongs to a request that differs in the header {header}, and so may be another "
        "caller's: repeat the request unchanged, or let the application use identify_caller"
    )
    return problem(409, "idempotency_key_conflict", message)


class Difference(NamedTuple):
    """A replayed block has `computed` another value than its first attempt has `stored`.

    Unless both attempts have changed the object and left a value in it, the handler has taken another path.
    """

    computed: bytes = b""
    stored: bytes = b""
    is_changed: bool = False

    def may_show_in(self, reply: Reply, is_whole: bool) -> bool:
        if self.is_changed and self.computed and self.stored and is_whole:
            with suppress(ValueError):
                body, computed = reply.text(), json.loads(self.computed)
                return _is_json_of(body, computed) or quotes(reply.headers, body, computed, json.loads(self.stored))
        return True


class ClientRequest:
    """Outside of a request, each block has one of its own."""

    # The `Idempotency-Key`, and the method, the path and the query.
    key: str | None = None
    target: tuple[str, ...] = ()
    # Who has sent that key, if the application tells.
    caller: str | None = None
    open_blocks = 0
    # Whether a block has stored or replayed a write, whether one has failed, and whether the response has begun.
    has_stored = has_failed = has_responded = False
    # Whether an attempt with other credentials has got a final response. This one can then only replay its blocks.
    is_complete = False

    def __init__(self) -> None:
        # The blocks on each object that have succeeded. The number of failed ones can differ between attempts.
        self.writes: dict[str, int] = {}
        # By the object and the request id.
        self.differences: dict[tuple[str, str], Difference] = {}

    def identify(self, key: str, target: tuple[str, ...]) -> None:
        if target[0] not in ("GET", "HEAD"):
            self.key, self.target = key, target

    def name_caller(self, caller: object) -> None:
        # The text of another type may differ between attempts, or be the same for all callers.
        if not (caller is None or isinstance(caller, str)):
            raise TypeError(f"identify_caller has returned a {type(caller).__name__}, must return a str or None")
        self.caller = caller

    def id_for(self, object_path: str) -> str:
        """Returns the request id of the next write to an object."""
        return self._id(self.writes.get(object_path, 0))

    def response_id(self) -> str:
        return self._id("response")

    def _id(self, part: object) -> str:
        parts = [(self.key or "").strip(' "'), self.target, part]
        # Without a caller, the id must equal the one that earlier releases have stored.
        return _digest(json.dumps([*parts, self.caller] if self.caller else parts).encode())

    def is_final(self, reply: Reply) -> bool:
        """Returns whether a retry must get `reply`. Otherwise it runs the handler again, to complete its work."""
        return not (self.has_failed or reply.status >= 500 or reply.status in (408, 425, 429))

    def correct(self, reply: Reply, is_whole: bool) -> Reply:
        """Returns `reply`, unless it may describe values of a replay that were never stored."""
        if self.is_complete and self.has_failed:
            return ALREADY_APPLIED
        shown = [difference for difference in self.differences.values() if difference.may_show_in(reply, is_whole)]
        # A client must be able to retry a request that is not complete.
        if not shown or reply.status >= (400 if self.has_failed else 500):
            return reply
        for computed, stored, _ in shown:
            with suppress(ValueError):
                if stored and is_whole and _is_json_of(reply.text(), json.loads(computed)):
                    # The handler has returned the state, so its first response was the stored state.
                    return reply.with_body(stored)
        return ALREADY_APPLIED

    def may_hold_stream(self, head: Reply, size: int, begun: float) -> bool:
        """Returns whether to wait for more of a stream, of which `size` bytes are held, before `correct` sees it."""
        is_endless = head.header("content-type").startswith("text/event-stream")
        if is_endless or size > VALUE_MAX_BYTES or monotonic() > begun + STREAM_TIMEOUT:
            return False
        return bool(self.differences) and self.correct(head, False) is not head

    def may_be_dropped(self) -> bool:
        return not (self.has_stored or self.has_responded)

    async def is_gone(self) -> bool:
        """Returns whether the client is known to have disconnected."""
        return self.is_gone_blocking()

    def is_gone_blocking(self) -> bool:
        return False

    def parked_thread(self) -> AbstractContextManager[None]:
        """Surrounds the wait of a thread for an object."""
        return nullcontext()


client_request: ContextVar[ClientRequest | None] = ContextVar("client_request", default=None)


def fingerprint(headers: Mapping[str, str], body: bytes) -> str:
    """Returns what a retry has in common with its first attempt. `body` may end after `COMPARED_BYTES`."""
    length = headers.get("content-length", "") if len(body) >= COMPARED_BYTES else ""
    body = body[:COMPARED_BYTES]
    # Clients choose another boundary for each attempt.
    if boundary := re.search(r'boundary="?([^";]+)', headers.get("content-type", "")):
        body = body.replace(boundary[1].encode("latin-1"), b"")
    return _digest(body) + length


def credentials(headers: Mapping[str, str]) -> str:
    names = [name for name in headers if _IDENTIFYING_HEADER.search(name) and not name.startswith(_OWN_HEADERS)]
    return _digest(json.dumps([(name, headers[name]) for name in sorted(names)]).encode())


def header_digests(headers: Mapping[str, str], salt: str) -> dict[str, str]:
    """Returns the headers in which a retry must agree with its first attempt, unless the caller is known."""
    names = [name for name in headers if not _VARYING_HEADER.fullmatch(name)]
    return {name: _digest(json.dumps([salt, headers[name]]).encode())[:16] for name in names}


def _is_json_of(text: str, state: object) -> bool:
    try:
        return bool(json.loads(text) == state)
    except ValueError:
        return False


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=16).hexdigest()
