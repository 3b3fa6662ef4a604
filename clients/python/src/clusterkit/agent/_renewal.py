"""A thread that renews the locks of the blocks that run for long. It also notices an event loop that hangs."""

import faulthandler
import json
import os
import threading
import time
from asyncio import AbstractEventLoop
from contextlib import suppress
from weakref import WeakKeyDictionary

from .._errors import ClusterKitError
from ._api import LocalApi, Request
from ._jobs import log
from ._transaction import LOCK_HEADER, QUEUE_TIMEOUT, Transaction, Turn

# A lock lasts for 10 s. After a failover, the next renewal takes it again.
INTERVAL = 1.0

# A worker exits so long before the agent gives its hook up, so that the agent counts the crash. It never does so before
# the default `--health-timeout`.
EXIT_MARGIN, EXIT_AFTER_MIN = 3.0, 5.0

_held: dict[Turn, LocalApi] = {}
# Taken for good by whoever starts the thread of this process.
_started = threading.Lock()


def begin(turn: Turn, api: LocalApi) -> None:
    _held[turn] = api
    if _started.acquire(False):
        threading.Thread(target=_run, name="clusterkit-locks", daemon=True).start()


def end(turn: Turn) -> None:
    _held.pop(turn, None)


def exit_hung(reason: str) -> None:
    """Ends this process, and shows where its threads are. Its server or its agent starts another."""
    log.critical("exiting: %s", reason)
    faulthandler.dump_traceback(2)
    os._exit(1)


def _run() -> None:
    # For how long each loop has not run. Unlike the time, this does not grow while the whole process is paused.
    blocked: WeakKeyDictionary[AbstractEventLoop, float] = WeakKeyDictionary()
    while True:
        earlier = _held.copy()
        for loop in {turn.loop for turn in earlier if turn.loop}:
            blocked[loop] = blocked.get(loop, 0) + INTERVAL
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(blocked.pop, loop, None)
        time.sleep(INTERVAL)
        turns = [
            turn for turn in earlier if turn in _held and _runs(turn, blocked.get(turn.loop, 0) if turn.loop else 0)
        ]
        for api in {earlier[turn] for turn in turns}:
            _renew(api, [turn for turn in turns if earlier[turn] is api])


def _runs(turn: Turn, blocked_for: float) -> bool:
    """Ends a process that hangs in a hook: other workers hide that from the agent, and a sidecar cannot kill."""
    if blocked_for >= EXIT_AFTER_MIN and time.monotonic() >= turn.begun + turn.hung_after - EXIT_MARGIN:
        exit_hung(f"the event loop has been blocked for {blocked_for:.0f} s during on_alarm")
    return blocked_for < QUEUE_TIMEOUT


def _renew(api: LocalApi, turns: list[Turn]) -> None:
    holders = []
    for turn in turns:
        turn.was_renewed = True
        key, name = turn.object.key, turn.object.name
        if not turn.is_overdue and isinstance(turn, Transaction) and time.monotonic() > turn.begun + QUEUE_TIMEOUT:
            turn.is_overdue = True
            log.warning("a block has taken over %d s, and keeps the object %r %r", QUEUE_TIMEOUT, key, name)
        holders.append({"key": key, "name": name, "lock": turn.headers[LOCK_HEADER], "overdue": turn.is_overdue})
    # Without an agent, there is no lock to keep.
    with suppress(ClusterKitError):
        api._attempt_blocking(Request("POST", "/v1/renew", json.dumps(holders).encode(), {}))
        until = time.monotonic() + INTERVAL
        for turn in turns:
            if turn not in _held and time.monotonic() < until:
                # Its own unlock may have come first.
                api._attempt_blocking(turn.unlock()._replace(until=until))


def _forget() -> None:
    global _started
    _started = threading.Lock()
    _held.clear()


if hasattr(os, "register_at_fork"):
    os.register_at_fork(after_in_child=_forget)
