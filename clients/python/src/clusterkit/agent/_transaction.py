"""The requests that lock, load and store an object or a response, without IO. `_block` sends them."""

import json
import math
import os
from asyncio import AbstractEventLoop
from collections.abc import Callable, Generator
from contextvars import ContextVar
from time import monotonic
from typing import TypeVar
from urllib.parse import quote

from .._errors import CallError, UnknownOutcomeError
from .._http import Response
from .._outcome import AttemptError, Outcome
from ._api import Request, call_error
from ._jobs import log
from ._object import ConflictError, Object, PartialWriteError
from ._request import (
    ALREADY_APPLIED,
    OTHER_REQUEST,
    AlreadyAppliedError,
    ClientRequest,
    Difference,
    Reply,
    client_request,
    other_caller,
)
from ._values import VALUE_MAX_BYTES, to_json

T = TypeVar("T")

ALARM_HEADER = "x-clusterkit-alarm"
LOCK_HEADER = "x-clusterkit-lock"
REPLAY_HEADER = "x-clusterkit-replay"
COMPUTED_HEADER = "x-clusterkit-computed"
ID_HEADER = "idempotency-key"

# For how long a request is repeated after its first failure, and at which interval.
RETRY_TIMEOUT, RETRY_DELAY = 5.0, 0.1

# How long a block waits for the other callers of its process.
QUEUE_TIMEOUT = 60.0

# Every deadlock has a block that opens its object against the order of the keys, and this ends its wait, unless the
# holder is known to be at work. It outlasts the lock of a holder that has died.
DEADLOCK_TIMEOUT = 12.0

# Yields requests, and receives their results.
Steps = Generator[Request, Response | AttemptError, T]

# The blocks around the running code, some of which may have ended. A framework can end one in another context.
_enclosing: ContextVar[tuple["Transaction", ...]] = ContextVar("clusterkit_blocks", default=())


class Turn:
    """One caller's lock of an object. Subclasses say what it loads and stores."""

    is_readonly = may_hold_lock = was_renewed = is_overdue = False
    timeout, begun = QUEUE_TIMEOUT, 0.0
    # For `_renewal`: the event loop of the block, and for a hook how long that may be blocked.
    loop: AbstractEventLoop | None = None
    hung_after = math.inf

    def __init__(self, key: str, name: str) -> None:
        if not isinstance(key, str) or not key:
            raise ValueError(f"key is {key!r}, must be a str that is not empty")
        self.object, self.path = Object(key, name), f"{quote(key, safe='')}/{quote(name, safe='')}"
        self.headers = {LOCK_HEADER: os.urandom(8).hex()}
        self.request = client_request.get() or ClientRequest()

    def begin(self, caller: object) -> None:
        """Precedes the wait of a task or thread."""
        self.begun = monotonic()

    def has_waited(self, seconds: float) -> bool:
        """Returns whether this holder, or a block within it, has been waiting so long for an object."""
        return False

    def load(self) -> Steps[None]:
        raise NotImplementedError

    def store(self) -> Steps[None]:
        raise NotImplementedError

    def close(self) -> Request | None:
        """Returns the request that releases the lock, unless a write has done so. If it fails, the lock expires."""
        self.object._is_closed = True
        # A renewal that arrives after the write takes the lock again.
        return self.unlock() if self.may_hold_lock or self.was_renewed else None

    def unlock(self) -> Request:
        return Request("POST", f"/v1/unlock/{self.path}", None, self.headers)


class Transaction(Turn):
    """The block of an object."""

    _is_open = False
    _outer: tuple["Transaction", ...] = ()
    # The key of an object that a block within this one has stored.
    _stored_within: str | None = None

    def __init__(
        self,
        key: str,
        name: str,
        request_id: str | None,
        model: type | None,
        is_readonly: bool,
        now: Callable[[], float],
    ) -> None:
        Turn.__init__(self, key, name)
        self._has_own_id, self._now = request_id is not None, now
        if is_readonly:
            self.is_readonly, self._has_own_id, self.headers = True, True, {}
        elif request_id:
            if not (request_id.isascii() and request_id.isprintable()):
                raise ValueError(f"request_id is {request_id!r}, must be printable ASCII")
            self.headers[ID_HEADER] = request_id
        if model:
            self.object._use(model)
        self._loaded, self._condition = b"{}", {"if-none-match": "*"}
        # Since when this block and those within it wait for their objects.
        self._waits: dict[Turn, float] = {}

    def begin(self, caller: object) -> None:
        self.begun, self._caller, self._outer = monotonic(), caller, _enclosing.get()
        if self._outer:
            self._outer = tuple(outer for outer in self._outer if outer._is_open)
        for outer in self._outer:
            if outer.path == self.path and outer._caller is caller:
                raise RuntimeError(f"this caller has the object {self.object.key!r} already")
            if (outer.object.key, outer.object.name) > (self.object.key, self.object.name):
                self.timeout = DEADLOCK_TIMEOUT
        _enclosing.set((*self._outer, self))
        for outer in self._outer:
            outer._waits[self] = self.begun

    def has_waited(self, seconds: float) -> bool:
        return any(since + seconds <= monotonic() for since in self._waits.copy().values())

    def _end_wait(self) -> None:
        for block in (*self._outer, self):
            block._waits.pop(self, None)

    def load(self) -> Steps[None]:
        found, request = self.object, self.request
        self._is_open = self.may_hold_lock = not self.is_readonly
        request.open_blocks += self._is_open
        if request.key and not self._has_own_id:
            self.headers[ID_HEADER] = request.id_for(self.path)
        self._waits[self] = now = monotonic()
        until = now + self.timeout if self.timeout == DEADLOCK_TIMEOUT else math.inf
        response = yield from retry(Request("GET", f"/v1/state/{self.path}", None, self.headers, 0.0, until))
        self._end_wait()
        if REPLAY_HEADER in response.headers:
            # The first attempt has reached the end of this block, so an exception is a difference too.
            found._is_replay, request.differences[self.path, self.headers[ID_HEADER]] = True, Difference()
        elif request.is_complete and request.key and not self._has_own_id:
            raise AlreadyAppliedError("a request with this Idempotency-Key was completed with other credentials")
        if response.status == 200:
            self._loaded, self._condition = response.body, {"if-match": response.headers["etag"]}
            found.exists, found._state = True, json.loads(response.body)
            if ALARM_HEADER in response.headers:
                found.alarm = int(response.headers[ALARM_HEADER]) / 1000

    def store(self) -> Steps[None]:
        changed, headers, request = self.object, self.headers | self._condition, self.request
        changed._choose_alarm(self._now())
        value = None if changed._is_deleted else changed._encode(self.is_readonly)
        is_changed = value is None or changed._new_alarm is not None or not self._is_unchanged(value)
        if not is_changed:
            if ID_HEADER not in headers:
                return
            # A repetition must find what this block has found, or it might make a change after all.
            value = self._loaded if changed.exists else None
        elif self.is_readonly:
            raise RuntimeError(f"the block of the object {changed.key!r} is readonly, so its change is not stored")
        elif value is not None and changed._new_alarm is not None:
            headers[ALARM_HEADER] = changed._new_alarm
        if not changed._is_replay:
            method = "DELETE" if value is None else "PUT"
            # `_compare` deals with a concurrent attempt that has stored another value.
            headers[COMPUTED_HEADER] = "1"
            try:
                response = yield from retry(Request(method, f"/v1/state/{self.path}", value, headers))
            except CallError as error:
                if self._stored_within is None:
                    raise
                inner = self._stored_within
                raise PartialWriteError(f"{inner!r} is stored, but then {changed.key!r} has failed: {error}") from error
            # A concurrent attempt may have been first.
            changed._is_replay, self.may_hold_lock = REPLAY_HEADER in response.headers, False
        request.has_stored = True
        if is_changed:
            for outer in self._outer:
                outer._stored_within = changed.key
        if changed._is_replay:
            yield from self._compare(value or b"", is_changed)
        if request.key and not self._has_own_id:
            request.writes[self.path] = request.writes.get(self.path, 0) + 1

    def _compare(self, computed: bytes, is_changed: bool) -> Steps[None]:
        """Tells the request if this replay has computed something other than what is stored."""
        differences, request_id = self.request.differences, self.headers[ID_HEADER]
        differences.pop((self.path, request_id), None)
        if self.object._knows_replay and not is_changed:
            return
        first = yield from retry(Request("GET", f"/v1/receipts/{self.path}", None, {ID_HEADER: request_id}))
        if first.status != 404 and first.body != computed:
            log.warning("a repeated request id has another result for %r, which is not stored", self.object.key)
            # A first attempt without a change was probably another block with the same id.
            stored = b"" if first.body == self._loaded else first.body
            differences[self.path, request_id] = Difference(computed, stored, is_changed)

    def _is_unchanged(self, value: bytes) -> bool:
        if self.object._is_assigned and not self.object.exists:
            return False
        # Another language may have formatted the same value differently.
        return value == self._loaded or value == to_json(json.loads(self._loaded))

    def close(self) -> Request | None:
        self._end_wait()
        self.request.open_blocks -= self._is_open
        # The task refers to this block through its context.
        self._is_open, self._caller = False, None
        return Turn.close(self)


class ResponseRecord(Turn):
    """The response to a request with an id. Its lock makes a retry wait for an attempt that still runs."""

    # What an earlier attempt makes this one respond, and the response to keep.
    earlier: Reply | None = None
    reply: Reply | None = None

    def __init__(self, key: str, response_id: str, fingerprint: str, credentials: str, sent: dict[str, str]) -> None:
        super().__init__(key, response_id)
        self._fingerprint, self._credentials, self._sent = fingerprint, credentials, sent

    def load(self) -> Steps[None]:
        self.may_hold_lock = True
        try:
            response = yield from retry(Request("GET", f"/v1/responses/{self.path}", None, self.headers))
        except UnknownOutcomeError:
            self.earlier = ALREADY_APPLIED
            return
        if response.status != 200:
            return
        head, _, body = response.body.partition(b"\n")
        first = json.loads(head)
        # A record of release 0.1.6 has no headers.
        if differing := first.get("sent", self._sent).items() ^ self._sent.items():
            self.earlier = other_caller(min(differing)[0])
        elif first["request"] != self._fingerprint:
            self.earlier = OTHER_REQUEST
        elif "status" in first and first["credentials"] == self._credentials:
            headers = [(name, value) for name, value in first["headers"]]
            self.earlier = Reply(first["status"], [*headers, ("idempotent-replayed", "true")], body)
        else:
            self.request.is_complete = "status" in first

    def store(self) -> Steps[None]:
        request, reply = self.request, self.reply
        if not request.writes or request.is_complete or request.differences:
            return
        # Even without a response, no other body may complete this request.
        head = {"request": self._fingerprint, "credentials": self._credentials, "sent": self._sent}
        value = to_json(head)
        if reply and request.is_final(reply):
            whole = to_json({**head, "status": reply.status, "headers": reply.headers}) + b"\n" + reply.body
            value = whole if len(whole) <= VALUE_MAX_BYTES else value
        # The client gets its response whether or not this succeeds.
        result = yield Request("PUT", f"/v1/responses/{self.path}", value, self.headers)
        self.may_hold_lock = result.status != 204


def retry(request: Request) -> Steps[Response]:
    """Repeats `request` while that is safe. A missing object is a result."""
    is_read, deadline, is_unknown = request.method == "GET", None, False
    while True:
        result = yield request
        if isinstance(result, Response):
            # Any other 404 is an error: after a wrong path or address, an object must not seem to be missing.
            if result.status < 300 or (result.status == 404 and b'"unknown_key"' in result.body):
                # After an unknown outcome, a replay is that of this very write.
                return Response(result.status, {}, b"") if is_unknown else result
            result = AttemptError.from_http(result.status, result.body, result.headers)
        if result.status == 507:
            result.outcome = Outcome.FATAL
        elif is_read and result.outcome is Outcome.UNKNOWN:
            result.outcome = Outcome.UNAVAILABLE
        # After 409, an earlier attempt is stored, but the agent no longer knows with which values.
        is_unknown |= result.outcome is Outcome.UNKNOWN or result.status == 409
        deadline = deadline or min(monotonic() + RETRY_TIMEOUT, request.until)
        is_safe = not is_unknown or ID_HEADER in request.headers
        if result.outcome is Outcome.FATAL or not is_safe or monotonic() >= deadline:
            kind = UnknownOutcomeError if is_unknown else ConflictError if result.status == 412 else None
            raise call_error(request.method, request.path, result, kind) from result
        request = request._replace(delay=RETRY_DELAY)
