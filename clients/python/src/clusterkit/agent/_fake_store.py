"""`FakeStore`: what the agent's local API does with objects, as far as this package uses it. `testing` drives it."""

import itertools
import json
from typing import Any, NamedTuple
from urllib.parse import parse_qs, unquote

from .._http import Response
from ._api import Request
from ._transaction import ALARM_HEADER, ID_HEADER, LOCK_HEADER, REPLAY_HEADER
from ._values import VALUE_MAX_BYTES

# The agent's limits. Times are in milliseconds.
NAME_MAX_BYTES, ID_MAX_BYTES = 512, 255
ID_WINDOW, BACKOFF_MIN, BACKOFF_MAX = 300_000, 1_000, 60_000

# A key and a name.
Id = tuple[str, str]


class _Alarm(NamedTuple):
    at: int
    due: int
    failures: int = 0


class _Stored(NamedTuple):
    value: bytes
    etag: str
    alarm: _Alarm | None


class _Receipt(NamedTuple):
    time: int
    found: _Stored | None
    written: bytes | None


def refusal(status: int, code: str, message: str) -> Response:
    return Response(status, {}, json.dumps({"code": code, "message": message}).encode())


_DONE, _MISSING = Response(204, {}, b""), refusal(404, "unknown_key", "it does not exist")


class FakeStore:
    def __init__(self, now: int) -> None:
        self.now, self._versions = now, itertools.count()
        self._objects: dict[Id, _Stored] = {}
        self._locks: dict[Id, str] = {}
        # By the request id, which is `None` for a response.
        self._receipts: dict[tuple[Id, str | None], _Receipt] = {}

    def advance(self, until: int) -> dict[str, Any] | None:
        """Advances the clock to the next alarm, and returns the body of its hook. Stops at `until`."""
        alarms = [(stored.alarm.due, id, stored.alarm) for id, stored in self._objects.items() if stored.alarm]
        first = min((entry for entry in alarms if entry[0] <= until), default=None)
        self.now = max(self.now, first[0] if first else until)
        self._receipts = {key: kept for key, kept in self._receipts.items() if kept.time + ID_WINDOW >= self.now}
        if not first:
            return None
        _, id, alarm = first
        # A hook that succeeds replaces this.
        retry = _Alarm(alarm.at, self.now + min(BACKOFF_MIN << alarm.failures, BACKOFF_MAX), alarm.failures + 1)
        self._objects[id] = self._objects[id]._replace(alarm=retry)
        return {"key": id[0], "name": id[1], "alarm": alarm.at, "failures": alarm.failures}

    def serve(self, request: Request) -> Response | None:
        """Returns `None` while the request must wait for its lock."""
        path, _, query = request.path.partition("?")
        route, *parts = map(unquote, path.split("/")[2:])
        if not parts:
            return _DONE if route == "renew" else self._list(parse_qs(query).get("prefix", [""])[0])
        id, lock, request_id = (parts[0], parts[1]), request.headers.get(LOCK_HEADER), request.headers.get(ID_HEADER)
        for text, limit in (id[0], NAME_MAX_BYTES), (id[1], NAME_MAX_BYTES), (request_id or "", ID_MAX_BYTES):
            if len(text.encode()) > limit or "\0" in text:
                return refusal(400, "invalid_argument", f"{text[:40]!r} must have at most {limit} bytes without NUL")
        if (size := len(request.body or b"")) > VALUE_MAX_BYTES:
            return refusal(413, "too_large", f"the value has {size} bytes, must have at most {VALUE_MAX_BYTES}")
        if request.method == "GET":
            if lock and self._locks.setdefault(id, lock) != lock:
                return None
            return self._read(id, request_id) if route == "state" else self._recall(id, request_id)
        if self._locks.get(id) == lock:
            self._locks.pop(id, None)
        if route == "responses":
            self._receipts[id, None] = _Receipt(self.now, None, request.body)
        elif route == "state":
            self._write(id, request.body, request.headers.get(ALARM_HEADER), request_id)
        return _DONE

    def _read(self, id: Id, request_id: str | None) -> Response:
        receipt = self._receipts.get((id, request_id)) if request_id else None
        stored, headers = (receipt.found, {REPLAY_HEADER: "1"}) if receipt else (self._objects.get(id), {})
        if not stored:
            return Response(404, headers, _MISSING.body)
        if stored.alarm:
            headers[ALARM_HEADER] = str(stored.alarm.at)
        return Response(200, headers | {"etag": stored.etag}, stored.value)

    def _recall(self, id: Id, request_id: str | None) -> Response:
        if not (receipt := self._receipts.get((id, request_id))):
            return _MISSING
        return _DONE if receipt.written is None else Response(200, {}, receipt.written)

    def _write(self, id: Id, value: bytes | None, new_alarm: str | None, request_id: str | None) -> None:
        # No lock is ever lost here, so the condition of a write holds.
        found = self._objects.pop(id, None)
        alarm = found.alarm if found and new_alarm is None else None
        if new_alarm and new_alarm != "none":
            at = int(new_alarm) + (self.now if new_alarm.startswith("+") else 0)
            alarm = _Alarm(at, at)
        if value is not None:
            self._objects[id] = _Stored(value, f'"{next(self._versions)}"', alarm)
        if request_id:
            self._receipts[id, request_id] = _Receipt(self.now, found, value)

    def _list(self, prefix: str) -> Response:
        objects = [
            {"key": key, "name": name, "bytes": len(stored.value), "alarm": stored.alarm and stored.alarm.at}
            for (key, name), stored in self._objects.items()
            if key.startswith(prefix)
        ]
        return Response(200, {}, json.dumps({"objects": objects, "cursor": None}).encode())
