"""`StateApi`: the part of `Agent` for `--state`: objects, their alarms, and the responses that are kept."""

import asyncio
import hmac
import inspect
import math
import os
import socket
import threading
from collections.abc import Awaitable, Callable, Mapping
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from time import monotonic, time
from typing import Any, TypeVar
from urllib.parse import unquote

from ._api import LocalApi
from ._block import ObjectBlock, ObjectListing
from ._jobs import log
from ._object import Object
from ._renewal import exit_hung
from ._request import RESPONSE_KEY_HEADER, ClientRequest, Reply, credentials, fingerprint, header_digests, text_reply
from ._transaction import ResponseRecord, Transaction

AlarmHook = TypeVar("AlarmHook", bound=Callable[[Object], Any])
CallerHook = TypeVar("CallerHook", bound=Callable[[Any], str | Awaitable[str | None] | None])

PARTITION_HOOKS = ("acquired", "release", "copy", "delete")

FORGED = text_reply(403, "only the agent calls hooks: give it the same CLUSTERKIT_AGENT_HOOK_TOKEN as this process")

# The statuses by which a hook has the agent offer its call again, or count a hang.
BUSY, STUCK = 429, 508

# In multiples of the agent's `hung_after_ms`. A late hook may still succeed, and an alarm is parked before the exit.
STUCK_AFTER, EXIT_AFTER = 2, 3

# The agent limits the hooks. A few that hang would use up the event loop's own threads.
_alarm_threads = ThreadPoolExecutor(1_024, "clusterkit-alarm")


class _NotCalledError(Exception):
    """Has the status and the text of the response."""


class StateApi(LocalApi):
    def __init__(self) -> None:
        super().__init__()
        self._on_alarm: Callable[[Object], Any] | None = None
        self._identify_caller: Callable[[Any], Any] | None = None
        # The hooks and the job of partitions, which `Agent` registers.
        self._hooks: dict[str, Callable[[Any], Awaitable[None]]] = {}
        # When each running `def` hook has begun.
        self._ringing: dict[tuple[str, str, int], float] = {}
        self._ringing_lock = threading.Lock()
        self._hook_token = os.environ.get("CLUSTERKIT_AGENT_HOOK_TOKEN", "").strip().encode()
        # Stands in for the agent's header in a test.
        self._response_key = ""
        # The clock of alarms, which a test replaces.
        self._now: Callable[[], float] = time

    def object(
        self,
        key: str,
        name: str = "",
        *,
        request_id: str | None = None,
        model: type | None = None,
        readonly: bool = False,
    ) -> ObjectBlock:
        """Gives one caller at a time the `Object`, and stores it at the end of the block unless that raises.

        A block with a `request_id` is stored once. The default comes from the client's header `Idempotency-Key`, and
        an empty one stands for none. With a `model`, which is a dataclass or a Pydantic model, `state` is an instance
        of it. A `readonly` block waits for no other caller, and sees what was stored last.
        """
        return ObjectBlock(self, Transaction(key, name, request_id, model, readonly, self._now))

    def objects(self, prefix: str = "") -> ObjectListing:
        """Lists the objects of the whole cluster whose keys begin with `prefix`."""
        return ObjectListing(self, prefix)

    def on_alarm(self, hook: AlarmHook) -> AlarmHook:
        """Runs within the block of an object whose alarm is due, until it succeeds. Its changes are stored once."""
        if self._on_alarm not in (None, hook):
            raise ValueError("on_alarm is registered already, and can be only once")
        self._on_alarm = hook
        return hook

    def identify_caller(self, hook: CallerHook) -> CallerHook:
        """Names the caller of a request, so that two callers who send the same `Idempotency-Key` share nothing.

        `hook` gets the ASGI scope or the WSGI environ, and returns a name that is the same in each retry, or `None`.
        Under ASGI, it may be a coroutine function.
        """
        if self._identify_caller not in (None, hook):
            raise ValueError("identify_caller is registered already, and can be only once")
        self._identify_caller = hook
        return hook

    def _has_hook(self, name: str) -> bool:
        return name in PARTITION_HOOKS or (name == "alarm" and self._on_alarm is not None)

    def _is_from_agent(self, token: bytes, address: str | None) -> bool:
        if self._hook_token:
            return hmac.compare_digest(token, self._hook_token)
        # A sidecar with a local API is on this machine. One without may be anywhere.
        return not address or "CLUSTERKIT_AGENT_API" not in os.environ or _is_own_address(address)

    def _keeps_response(self, request: ClientRequest, headers: Mapping[str, str]) -> bool:
        return bool(request.key and headers.get(RESPONSE_KEY_HEADER, self._response_key))

    def _response_record(self, request: ClientRequest, headers: Mapping[str, str], body: bytes) -> ResponseRecord:
        key = unquote(headers.get(RESPONSE_KEY_HEADER, self._response_key))
        response_id = request.response_id()
        digests = {} if request.caller else header_digests(headers, response_id)
        return ResponseRecord(key, response_id, fingerprint(headers, body), credentials(headers), digests)

    async def _ring(self, body: dict[str, Any]) -> Exception | None:
        """Runs the hook of an alarm, and returns its failure."""
        if not inspect.iscoroutinefunction(self._on_alarm):
            return await asyncio.wrap_future(_alarm_threads.submit(copy_context().run, self._ring_blocking, body))
        block = self.object(body["key"], body["name"])
        block._turn.hung_after = _hung_after(body)
        try:
            async with block as found:
                if _take_alarm(found, body):
                    await self._on_alarm(found)
        except Exception as error:
            return _log_failure(body, error)
        return None

    def _ring_blocking(self, body: dict[str, Any], threads: int | None = None) -> Exception | None:
        """Does the same in this thread, unless hooks have all their `threads` already."""
        attempt, now, hung_after = (body["key"], body["name"], body["alarm"]), monotonic(), _hung_after(body)
        with self._ringing_lock:
            # No timeout ends a thread, and each retry would keep another one waiting.
            if (begun := self._ringing.get(attempt)) is not None:
                status = STUCK if now > begun + STUCK_AFTER * hung_after else 500
                return _NotCalledError(status, f"an earlier call for this alarm has run for {now - begun:.0f} s")
            if len(self._ringing) == threads:
                if now > max(self._ringing.values()) + EXIT_AFTER * hung_after:
                    exit_hung("all threads for on_alarm are stuck")
                return _NotCalledError(BUSY, "this process keeps its last thread for requests")
            self._ringing[attempt] = now
        try:
            with self.object(body["key"], body["name"]) as found:
                if self._on_alarm and _take_alarm(found, body) and inspect.isawaitable(self._on_alarm(found)):
                    raise TypeError("on_alarm has returned an awaitable, so it must be an `async def`")
        except Exception as error:
            return _log_failure(body, error)
        finally:
            with self._ringing_lock:
                del self._ringing[attempt]
        return None


def alarm_reply(failure: Exception | None) -> Reply:
    if isinstance(failure, _NotCalledError):
        return text_reply(*failure.args)
    return text_reply(200, "") if failure is None else text_reply(500, repr(failure))


def _hung_after(body: dict[str, Any]) -> float:
    return float(body.get("hung_after_ms", math.inf)) / 1000


def _is_own_address(address: str) -> bool:
    try:
        family, kind, _, _, local = socket.getaddrinfo(address, 0, flags=socket.AI_NUMERICHOST)[0]
    except (OSError, ValueError):
        # A Unix socket, or a test client.
        return True
    try:
        with socket.socket(family, kind) as probe:
            probe.bind(local)
    except OSError:
        return False
    return True


def _take_alarm(found: Object, body: dict[str, Any]) -> bool:
    """Ends the alarm together with the changes of its hook. Returns false if it was moved or has ended meanwhile."""
    if found.alarm != body["alarm"] / 1000:
        return False
    found.cancel_alarm()
    found.failures = body.get("failures", 0)
    return True


def _log_failure(body: dict[str, Any], error: Exception) -> Exception:
    log.error("the alarm of the object %r has failed", body["key"], exc_info=error)
    return error
