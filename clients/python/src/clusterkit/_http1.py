"""HTTP/1.1 for a client, sans-IO. `_async_http` has the connections."""

import re
from collections.abc import Generator, Mapping
from http.client import HTTPException
from urllib.parse import quote

from ._http import INTERIM_MAX, RESPONSE_MAX_BYTES, Response

HEAD_MAX_BYTES = 256 << 10

_TOKEN = re.compile(r"[\w!#$%&'*+.^`|~-]+", re.ASCII)
_CONTROL = re.compile(r"[\r\n\0]")
_STATUS = re.compile(r"HTTP/1\.([01]) ([1-9][0-9][0-9])(?: |\r?$)")
_LENGTH = re.compile(r"([0-9]{1,19})(?:, *\1)*")
_CHUNK = re.compile(rb"([0-9a-fA-F]{1,16})[ \t]*(?:;.*)?")
_LINE_END, _HEAD_END = re.compile(rb"\r?\n"), re.compile(rb"\n\r?\n")


def encode(address: str, method: str, path: str, body: bytes | None, headers: Mapping[str, str]) -> bytes:
    """Returns a request. The names in `headers` are in lower case."""
    if not _TOKEN.fullmatch(method):
        raise ValueError(f"method is {method!r}, must be an HTTP token")
    fields = {"host": address, **headers}
    # Only the body determines the framing.
    fields.pop("transfer-encoding", None)
    if body or method in ("POST", "PUT", "PATCH") or "content-length" in fields:
        fields["content-length"] = str(len(body or b""))
    target = quote(path.partition("#")[0], safe="%/?:@!$&'()*+,;=[]")
    lines = [f"{method} /{target.removeprefix('/')} HTTP/1.1"]
    for name, value in fields.items():
        if not _TOKEN.fullmatch(name) or _CONTROL.search(value):
            raise ValueError(f"the header {name!r} must have a token as its name, and no line break in its value")
        lines.append(f"{name}: {value}")
    return "\r\n".join(lines).encode() + b"\r\n\r\n" + (body or b"")


class Decoder:
    """Decodes the responses of one connection. Its generators yield when they need more bytes in `buffer`."""

    def __init__(self) -> None:
        self.buffer, self.is_at_eof, self.keeps_alive = bytearray(), False, False

    def response(self, method: str) -> Generator[None, None, Response]:
        """Returns the next final response, or raises `HTTPException`."""
        for _ in range(INTERIM_MAX):
            status, headers = self._parse_head((yield from self._until(_HEAD_END)))
            if status == 101:
                raise HTTPException("the server has switched protocols")
            if status >= 200:
                has_body = method != "HEAD" and status not in (204, 304)
                return Response(status, headers, (yield from self._body(headers)) if has_body else b"")
        raise HTTPException(f"more than {INTERIM_MAX} interim responses")

    def _parse_head(self, head: bytes) -> tuple[int, dict[str, str]]:
        try:
            first, *lines = head.decode().split("\n")
        except UnicodeDecodeError:
            first, *lines = head.decode("latin-1").split("\n")
        if not (status := _STATUS.match(first)):
            raise HTTPException(f"the status line is {first[:100]!r}, must be that of HTTP/1.1")
        headers: dict[str, str] = {}
        name = ""
        for line in lines:
            if name and line[0] in " \t":
                headers[name] += " " + line.strip()
                continue
            name, colon, value = line.partition(":")
            if not colon:
                raise HTTPException(f"a header is {line[:100]!r}, must have a colon")
            name, value = name.lower(), value.strip(" \t\r")
            headers[name] = f"{headers[name]}, {value}" if name in headers else value
        self.keeps_alive = status[1] == "1" and "close" not in headers.get("connection", "").lower()
        return int(status[2]), headers

    def _body(self, headers: Mapping[str, str]) -> Generator[None, None, bytes]:
        if (coding := headers.get("transfer-encoding")) is not None:
            if coding.lower() != "chunked":
                raise HTTPException(f"transfer-encoding is {coding[:100]!r}, must be chunked")
            return (yield from self._chunks())
        if (length := headers.get("content-length")) is not None:
            if not (found := _LENGTH.fullmatch(length)):
                raise HTTPException(f"content-length is {length[:100]!r}, must be a number")
            return (yield from self._take(int(found[1])))
        while not self.is_at_eof:
            _check_size(len(self.buffer))
            yield
        return bytes(self.buffer)

    def _chunks(self) -> Generator[None, None, bytes]:
        body = bytearray()
        while found := _CHUNK.fullmatch((yield from self._until(_LINE_END))):
            if not (size := int(found[1], 16)):
                while (yield from self._until(_LINE_END)):
                    pass  # A trailer.
                return bytes(body)
            _check_size(len(body) + size)
            body += yield from self._take(size)
            if (yield from self._until(_LINE_END)):
                break
        raise HTTPException("the response has a malformed chunk")

    def _until(self, end: re.Pattern[bytes]) -> Generator[None, None, bytes]:
        while not (found := end.search(self.buffer)):
            if len(self.buffer) > HEAD_MAX_BYTES:
                raise HTTPException(f"the head or a line of the response has more than {HEAD_MAX_BYTES} bytes")
            yield
        return (yield from self._take(found.end()))[: found.start()]

    def _take(self, size: int) -> Generator[None, None, bytes]:
        _check_size(size)
        while len(self.buffer) < size:
            yield
        taken = bytes(self.buffer[:size])
        del self.buffer[:size]
        return taken


def _check_size(size: int) -> None:
    if size > RESPONSE_MAX_BYTES:
        raise HTTPException(f"the response has more than {RESPONSE_MAX_BYTES} bytes")
