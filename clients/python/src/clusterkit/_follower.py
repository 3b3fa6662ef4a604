"""Keeps the topology current: watches one node in the background, and fails over to another."""

import inspect
import logging
import math
import queue
import random
import threading
import time
from collections.abc import Callable, Iterable
from functools import partial
from time import monotonic
from typing import Any

import grpc

from ._errors import ClosedError, ConnectError, TopologyError
from ._http import HttpPool, in_thread
from ._http_topology import Watch, fetch
from ._limits import backoff
from ._outcome import AttemptError, classify
from ._settings import CaFile
from ._topology import Topology, apply, parse
from .v1 import clusterkit_pb2 as pb

log = logging.getLogger("clusterkit")

# How long to wait for a node before the next one is queried in parallel.
STAGGER = 0.1

# A watch that ends sooner has failed, so the follower backs off if every node does that.
WATCH_MIN = 1.0

# A connection to a node is pinged after this many seconds of silence, and closed if the ping times out.
PING_INTERVAL = 10.0
PING_TIMEOUT = 10.0

# Other gRPC servers close a connection that is pinged more often than every 5 minutes, or while it has no call.
SERVICE_PING_INTERVAL = 330.0

_GRPC_OFF = " (is CLUSTERKIT_GRPC set?)"

# What a node without gRPC causes, depending on its build.
_TRY_HTTP = (grpc.StatusCode.UNIMPLEMENTED, grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.INTERNAL)

_CHANNEL_OPTIONS = [
    ("grpc.enable_http_proxy", 0),
    ("grpc.service_config_disable_resolution", 1),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 1000),
    # Despite its name, the timeout of a connect.
    ("grpc.min_reconnect_backoff_ms", 5000),
    # A node may return with another IP address.
    ("grpc.dns_min_time_between_resolutions_ms", 1000),
    ("grpc.max_receive_message_length", 64 << 20),
    ("grpc.http2.max_pings_without_data", 0),
]


def _channel_options(is_node: bool) -> list[tuple[str, int]]:
    return [
        *_CHANNEL_OPTIONS,
        ("grpc.keepalive_time_ms", int(1000 * (PING_INTERVAL if is_node else SERVICE_PING_INTERVAL))),
        ("grpc.keepalive_permit_without_calls", int(is_node)),
        # On Linux, grpcio also applies it to data that is not acknowledged. Versions differ in the one that pings use.
        ("grpc.keepalive_timeout_ms", int(1000 * PING_TIMEOUT)),
        ("grpc.http2.ping_timeout_ms", int(1000 * PING_TIMEOUT)),
    ]


def _has_green_threads() -> bool:
    """Whether gevent or eventlet has patched `threading`."""
    return not inspect.isbuiltin(threading.get_ident)


class Follower:
    """The current topology, the gRPC channels, and the thread that watches."""

    topology: Topology

    def __init__(self, seeds: list[str], ca: CaFile | None, request_timeout: float, token: str | None = None) -> None:
        self.is_closed = False
        self._seeds, self._request_timeout = seeds, request_timeout
        self._ca, self._pem, self._token = ca, b"", token
        self._http, self._headers = HttpPool(ca), {"authorization": f"Bearer {token}"} if token else {}
        # Set once a node has responded over HTTP only. Every node serves HTTP.
        # grpcio waits in C, which would block all green threads for as long as the watch lasts.
        self._uses_http = _has_green_threads()
        # Guards the topology, the channels and `is_closed`. An RPC starts under it, so never on a closed channel.
        self._changed = threading.Condition()
        self._channels: dict[str, grpc.Channel] = {}
        self._refreshing, self._refreshes = threading.Lock(), 0
        self._thread: threading.Thread | None = None
        self._stream: Any = None
        self._heard = 0.0

    def start(self, wait_for_seeds: float, idle_timeout: float, verify_interval: float) -> None:
        """Fetches the first topology, and starts to watch."""
        until, delays = monotonic() + wait_for_seeds, backoff(0.02, 0.5)
        while failures := self._query(self._seeds, None, 0, math.inf):
            # Waiting does not help a gRPC server that has the topology in neither protocol.
            if monotonic() + (delay := next(delays)) >= until or all(it.endswith(_GRPC_OFF) for it in failures):
                raise ConnectError(f"no seed responded: {'; '.join(failures)}")
            # gevent may have replaced `sleep` since this module was imported.
            time.sleep(delay)
        arguments = (idle_timeout, verify_interval)
        self._thread = threading.Thread(target=self._follow, args=arguments, name="clusterkit-follower", daemon=True)
        self._thread.start()

    def close(self) -> None:
        with self._changed:
            self.is_closed = True
            self._changed.notify_all()
            stream, channels, self._channels = self._stream, self._channels, {}
        if stream is not None:
            stream.cancel()
        for channel in channels.values():
            channel.close()
        self._http.close()
        if self._thread is not None:
            self._thread.join()

    def channel(self, address: str) -> grpc.Channel:
        with self._changed:
            if self.is_closed:
                raise ClosedError("the client is closed")
            if self._ca and (pem := self._ca.load()[0]) != self._pem:
                self._pem, self._channels = pem, {}
            if address not in self._channels:
                # Without the scheme, grpcio would take a host named `unix` for one.
                target = f"dns:///{address}"
                is_node = address in self._seeds or any(it.address == address for it in self.topology.nodes.values())
                options = _channel_options(is_node)
                if self._ca is None:
                    self._channels[address] = grpc.insecure_channel(target, options)
                else:
                    self._channels[address] = grpc.secure_channel(target, self._credentials(), options)
            return self._channels[address]

    def _credentials(self) -> grpc.ChannelCredentials:
        tls = grpc.ssl_channel_credentials(self._pem)
        if self._token is None:
            return tls
        return grpc.composite_channel_credentials(tls, grpc.access_token_call_credentials(self._token))

    def wait_until(self, condition: Callable[[Topology], bool], timeout: float | None) -> bool:
        """Waits for `condition`, the timeout or `close`. Returns whether the condition holds."""
        with self._changed:
            self._changed.wait_for(lambda: self.is_closed or condition(self.topology), timeout)
            return condition(self.topology)

    def refresh(self, timeout: float, epoch: int = 0, prefer: str | None = None, avoid: str | None = None) -> None:
        """Tries to fetch a topology of at least `epoch`. Concurrent callers share one round of requests."""
        until, seen = monotonic() + timeout, self._refreshes
        if not self._refreshing.acquire(timeout=timeout):
            return
        try:
            is_fresh = self._refreshes > seen and self.topology.epoch >= epoch
            if not is_fresh and not self._query(self._addresses(prefer, avoid), self.topology, epoch, until):
                self._refreshes += 1
        finally:
            self._refreshing.release()

    def _addresses(self, prefer: str | None, avoid: str | None) -> list[str]:
        """Returns live members in random order, then members that are marked down, then seeds."""
        nodes = sorted(self.topology.nodes.values(), key=lambda node: (not node.is_live, random.random()))
        addresses = dict.fromkeys([node.address for node in nodes] + self._seeds)
        return sorted(addresses, key=lambda address: (address != prefer, address == avoid))

    def _query(self, addresses: list[str], known: Topology | None, epoch: int, until: float) -> list[str]:
        """Queries nodes until the topology has at least `epoch`. Returns nothing then, and otherwise the failures."""
        waiting = [(address, self._uses_http) for address in addresses]
        failures: dict[str, str] = {}
        running: dict[Any, tuple[str, bool]] = {}
        done: queue.SimpleQueue[Any] = queue.SimpleQueue()
        try:
            while (waiting or running) and (remaining := until - monotonic()) > 0:
                with self._changed:
                    if self.is_closed:
                        break
                    if waiting:
                        future = self._fetch(*waiting[0], known.epoch if known else 0)
                        running[future] = waiting.pop(0)
                        future.add_done_callback(done.put)
                try:
                    future = done.get(timeout=min(remaining, STAGGER))
                except queue.Empty:
                    continue
                address, is_http = running.pop(future)
                try:
                    response = future.result()
                    if known is None:
                        self.topology = parse(response.topology)
                    elif response.HasField("topology"):
                        self._publish(parse(response.topology))
                    self._uses_http |= is_http
                    if self.topology.epoch >= epoch:
                        return []
                except grpc.RpcError as error:
                    hint = _GRPC_OFF if error.code() is grpc.StatusCode.UNIMPLEMENTED else ""
                    failures[address] = f"{classify(error)}{hint}"
                    if error.code() in _TRY_HTTP:
                        waiting.append((address, True))
                except AttemptError as error:
                    # Without a response over HTTP, the error of gRPC says as much.
                    if error.status or address not in failures:
                        failures[address] = str(error)
                except TopologyError as error:
                    # Every node publishes the same, so another seed cannot help.
                    if known is None:
                        raise TopologyError(f"the topology of {address} cannot be used: {error}") from None
                    failures[address] = str(error)
        finally:
            for future in running:
                future.cancel()
        return [f"{address}: {cause}" for address, cause in failures.items()] or [f"no node has epoch {epoch}"]

    def _fetch(self, address: str, is_http: bool, known_epoch: int) -> Any:
        """Returns the future of a `GetTopologyResponse`."""
        if is_http:
            return in_thread(partial(fetch, self._http, address, self._headers, known_epoch, self._request_timeout))
        method = self.channel(address).unary_unary(
            "/clusterkit.v1.Cluster/GetTopology",
            pb.GetTopologyRequest.SerializeToString,
            pb.GetTopologyResponse.FromString,
        )
        return method.future(pb.GetTopologyRequest(known_epoch=known_epoch), timeout=self._request_timeout)

    def _publish(self, new: Topology) -> None:
        with self._changed:
            current = self.topology
            if new.cluster != current.cluster:
                raise TopologyError(f"cluster is {new.cluster!r}, must be {current.cluster}")
            if (new.generation, new.epoch) <= (current.generation, current.epoch):
                return
            self.topology = new
            used = {it for node in new.nodes.values() for it in (node.address, *node.services.values())}
            # An RPC may still run on a dropped channel. grpcio closes it with its last reference.
            self._channels = {address: it for address, it in self._channels.items() if address in used}
            self._changed.notify_all()

    def _follow(self, idle_timeout: float, verify_interval: float) -> None:
        left, delays = None, backoff(0.05, 5)
        while not self.is_closed:
            for address in self._addresses(None, left):
                began = monotonic()
                try:
                    self._watch(address, idle_timeout, verify_interval)
                except ClosedError:
                    return
                if monotonic() - began >= WATCH_MIN:
                    left, delays = address, backoff(0.05, 5)
                    break
            else:
                # The nodes may have restarted without gRPC.
                self.refresh(self._request_timeout)
                with self._changed:
                    self._changed.wait_for(lambda: self.is_closed, next(delays))

    def _watch(self, address: str, idle_timeout: float, verify_interval: float) -> None:
        """Watches one node until it fails, is silent, or lags behind another."""
        with self._changed:
            base = self.topology
            self._stream = stream = self._open_watch(address, base.epoch)
        self._heard, verify_at = monotonic(), monotonic() + verify_interval
        # A read from the stream has no timeout, so it needs its own thread.
        reader = threading.Thread(target=self.read, args=(address, stream, base), name="clusterkit-watch", daemon=True)
        reader.start()
        while reader.is_alive():
            if monotonic() >= self._heard + idle_timeout:
                log.info("the watch of %s was silent for %s s", address, idle_timeout)
                break
            if monotonic() >= verify_at:
                # A removed node may not notice its removal, and keep serving a stale topology.
                before = self.topology
                self.refresh(self._request_timeout, avoid=address)
                if self.topology is not before:
                    log.info("the watch of %s missed a change that another node has", address)
                    break
                verify_at = monotonic() + verify_interval
            reader.join(min(self._heard + idle_timeout, verify_at) - monotonic())
        stream.cancel()
        reader.join()

    def _open_watch(self, address: str, after: int) -> Any:
        if self.is_closed:
            raise ClosedError("the client is closed")
        if self._uses_http:
            return Watch(self._http, address, self._headers, after, self._request_timeout)
        method = self.channel(address).unary_stream(
            "/clusterkit.v1.Cluster/Watch", pb.WatchRequest.SerializeToString, pb.WatchResponse.FromString
        )
        return method(pb.WatchRequest(after_epoch=after))

    def read(self, address: str, messages: Iterable[pb.WatchResponse], base: Topology) -> None:
        """Publishes the updates of a stream until it ends, or until one of them cannot be used."""
        try:
            for message in messages:
                self._heard = monotonic()
                if kind := message.WhichOneof("update"):
                    # A delta applies to the last topology of its stream, which may be older than the client's.
                    base = apply(base, message.delta) if kind == "delta" else parse(message.topology)
                    self._publish(base)
        except TopologyError as error:
            log.warning("the watch of %s sent an unusable update: %s", address, error)
        except grpc.RpcError as error:
            is_denied = error.code() in (grpc.StatusCode.UNAUTHENTICATED, grpc.StatusCode.PERMISSION_DENIED)
            log.log(
                logging.WARNING if is_denied else logging.INFO, "the watch of %s ended: %s", address, classify(error)
            )
        except AttemptError as error:
            level = logging.WARNING if error.status in (401, 403) else logging.INFO
            log.log(level, "the watch of %s ended: %s", address, error)
