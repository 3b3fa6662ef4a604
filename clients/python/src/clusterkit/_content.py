"""Normalises the body and the headers of a request. Callers may pass the forms of `http.client` and of httpx.

A stream is read to its end before the first attempt. Otherwise a retry or a redirect would send only the rest of it.
"""

import asyncio
from collections.abc import AsyncIterable, Iterator, Mapping
from io import BytesIO
from time import monotonic
from typing import Any

from ._errors import UnservedError

Headers = Mapping[str, str | bytes]

READ_BYTES = 64 << 10

BODY_TIMED_OUT = "the call was not sent: the deadline expired while its body was read"


def normalise_headers(headers: Mapping[Any, Any] | None) -> dict[str, str | bytes]:
    """Returns `headers` with their names as text in lower case, and with numbers as text."""
    return {
        (name.decode() if isinstance(name, bytes) else name).lower(): str(value) if isinstance(value, int) else value
        for name, value in (headers or {}).items()
    }


def read_body(body: object, until: float, encoding: str = "latin-1") -> bytes | None:
    """Returns the bytes of text, a buffer, a file or an iterable. The default encoding is that of `http.client`."""
    if body is None or isinstance(body, bytes):
        return body
    content = BytesIO()
    for chunk in _chunks(body):
        _check_deadline(until)
        content.write(chunk.encode(encoding) if isinstance(chunk, str) else chunk)
    return content.getvalue()


async def collect_body(body: object, until: float) -> bytes | None:
    """Does what `read_body` does, also for an asynchronous iterable. Text becomes UTF-8, as in httpx."""
    if isinstance(body, str) or _is_buffer(body):
        return read_body(body, until, "utf-8")
    if not isinstance(body, AsyncIterable):
        return await asyncio.to_thread(read_body, body, until, "utf-8")
    content = BytesIO()
    async for chunk in body:
        # A generator that never suspends cannot be cancelled.
        _check_deadline(until)
        content.write(chunk)
    return content.getvalue()


def _chunks(body: Any) -> Iterator[str | bytes]:
    if isinstance(body, str):
        yield body
    elif hasattr(body, "read"):
        while chunk := body.read(READ_BYTES):
            yield chunk
    elif _is_buffer(body):
        yield memoryview(body).tobytes()
    elif isinstance(body, Mapping) and body:
        raise TypeError(f"body is a {type(body).__name__}, must be bytes, text, a file or an iterable of bytes")
    else:
        # Text is refused here: a list of strings is more likely a document that was not serialised.
        yield from (memoryview(chunk or b"").tobytes() for chunk in body)


def _is_buffer(body: Any) -> bool:
    try:
        memoryview(body)
    except TypeError:
        return False
    return True


def _check_deadline(until: float) -> None:
    if monotonic() >= until:
        raise UnservedError(BODY_TIMED_OUT)
