"""`Client`: the public interface to the follower, the calls and the HTTP pool."""

import itertools
import os
import random
import secrets
from collections.abc import Callable, Iterable, Mapping
from time import monotonic
from typing import TypeVar

import grpc

from ._call import Call
from ._content import Body, Headers, close_body, normalise_headers, read_body
from ._data import DataRequest, DataValue, delete, get, list_keys, put, put_if
from ._errors import ClosedError, ForkedError, NoTargetError, RefusedError
from ._follower import Follower
from ._http import HttpPool, NoTlsError, Response, with_query
from ._limits import CircuitBreaker, RetryBudget
from ._lock import LockGuard, acquire
from ._outcome import EPOCH_HEADER, AttemptError, Outcome
from ._settings import CaFile, check_seconds, parse_seeds, parse_token
from ._topology import ReadFrom, Target, Topology

T = TypeVar("T")

# The longest deadline of a deduplicated call. Nodes remember a request id for at least twice as long.
DEDUPLICATED_MAX = 30

# An agent announces `--listen` as this service, and serves the same requests below this path of its cluster port.
AGENT_SERVICE, AGENT_PREFIX = "app", "/app/"


class Client:
    """A client of one cluster. Threads may share it. Close it, or use it in a `with` statement.

    Processes cannot share it: in the child of a `fork`, `close` does nothing and all else raises `ForkedError`.
    """

    def __init__(
        self,
        seeds: str | Iterable[str],
        *,
        token: str | None = None,
        ca_file: str | os.PathLike[str] | None = None,
        deadline: float = 5,
        attempt_timeout: float = 1,
        wait_for_seeds: float = 0,
        request_timeout: float = 2,
        idle_timeout: float = 30,
        verify_interval: float = 30,
    ) -> None:
        """Fetches the topology from the first seed (`host:port`) that responds, and starts to watch for changes.

        Args:
            token: The bearer token for a secured cluster. It needs `ca_file`.
            ca_file: The `ca.pem` of a secured cluster. With it, all connections use TLS. It may be replaced.
            deadline: The seconds that a call may take, including its retries.
            attempt_timeout: The seconds that one attempt of an idempotent call may take.
            wait_for_seeds: The seconds for which seeds are retried. With 0, each is tried once.
            request_timeout: The seconds that one request for the topology may take.
            idle_timeout: The seconds for which the watched node may send nothing, not even a keep-alive.
            verify_interval: The seconds between two comparisons of the watched node with a second one.

        Raises:
            ValueError: An argument is invalid.
            OSError: `ca_file` cannot be read.
            ConnectError: No seed returned a topology.
            TopologyError: The cluster uses a hash that this version does not know.
        """
        check_seconds(0, wait_for_seeds=wait_for_seeds)
        check_seconds(0.001, deadline=deadline, attempt_timeout=attempt_timeout, request_timeout=request_timeout)
        check_seconds(0.01, idle_timeout=idle_timeout, verify_interval=verify_interval)
        self._pid = os.getpid()
        self._deadline, self._attempt_timeout = deadline, attempt_timeout
        self._authorization: dict[str, str] = {}
        tls = None if ca_file is None else CaFile(ca_file)
        if token is not None:
            if tls is None:
                raise ValueError("token needs ca_file, the cluster's `ca.pem`: it is sent only to verified nodes")
            token = parse_token(token)
            self._authorization["authorization"] = f"Bearer {token}"
        self._tls = tls
        self._http, self._budget, self._breaker = HttpPool(tls), RetryBudget(), CircuitBreaker()
        # The Raft ids of the nodes whose service `app` has no TLS.
        self._agents: set[int] = set()
        self._turns = itertools.count(random.getrandbits(32))
        self._follower = Follower(parse_seeds(seeds), tls, request_timeout, token)
        try:
            self._follower.start(wait_for_seeds, idle_timeout, verify_interval)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Ends the watch and closes all connections. Running calls make no further attempt."""
        # In a child, the connections are the parent's, and a lock may be held by a thread that does not exist.
        if os.getpid() == self._pid:
            self._follower.close()
            self._http.close()

    @property
    def topology(self) -> Topology:
        """The current snapshot. Lookups that must agree with each other should use one snapshot."""
        self._check_process()
        return self._follower.topology

    def wait_until(self, condition: Callable[[Topology], bool], timeout: float | None = None) -> bool:
        """Waits for a topology that satisfies `condition`. Returns false after `timeout` seconds or `close`."""
        self._check_process()
        return self._follower.wait_until(condition, timeout)

    def locate(self, key: str | bytes) -> Target:
        """Returns the primary of `key` without a request, or raises `NoTargetError`."""
        topology = self.topology
        partition = topology.partition(key)
        for target in topology.targets(partition):
            return target
        raise NoTargetError(f"partition {partition} has no primary at epoch {topology.epoch}")

    def channel(self, address: str) -> grpc.Channel:
        """Returns the client's gRPC channel to a node or its service, with the CA and the token. Do not close it."""
        self._check_process()
        return self._follower.channel(address)

    def call(
        self,
        key: str | bytes,
        attempt: Callable[[Target, float], T],
        *,
        idempotent: bool = False,
        read_from: ReadFrom = ReadFrom.PRIMARY,
        deadline: float | None = None,
    ) -> T:
        """Runs `attempt(target, timeout)` until it returns, its error is final, or the deadline has passed.

        `attempt` must end within `timeout` seconds, because nothing can interrupt it. An error that `classify` does
        not know ends the call unchanged. Only an `idempotent` call is retried after it may have been executed.

        Raises:
            CallError: Its subclass says whether the call may have taken effect.
            ClosedError: The client was closed before the call, or belongs to another process.
        """
        return self._start(key, idempotent, read_from, deadline, self._attempt_timeout).send(attempt)

    def _start(
        self, key: str | bytes, idempotent: bool, read_from: ReadFrom, deadline: float | None, attempt_timeout: float
    ) -> Call:
        self._check_process()
        deadline = self._deadline if deadline is None else deadline
        check_seconds(0.001, deadline=deadline)
        if self._follower.is_closed:
            raise ClosedError("the client is closed")
        return Call(
            self._follower,
            self._budget,
            self._breaker,
            partition=self.topology.partition(key),
            idempotent=idempotent,
            read_from=ReadFrom(read_from),
            turn=next(self._turns),
            until=monotonic() + deadline,
            attempt_timeout=attempt_timeout,
        )

    def request(
        self,
        key: str | bytes,
        method: str,
        path: str,
        *,
        params: Mapping[str, str | bytes] | None = None,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        service: str | None = None,
        idempotent: bool = False,
        deduplicated: bool = False,
        read_from: ReadFrom = ReadFrom.PRIMARY,
        deadline: float | None = None,
    ) -> Response:
        """Sends an HTTP request as a `call`, with the token and the epoch of the partition.

        It goes to the address that the node announces as `service`, or without one to the node's own port. `params`
        are added to the query string. A status such as 404 raises `RefusedError`, which has it in `status`. Of all
        redirects, only that of a node to the owner of the key is followed. The service `app` of an agent has no TLS,
        so in a secured cluster its requests go to the agent's own port.

        `deduplicated` declares that the route applies a request only once for each `Idempotency-Key`. The request then
        gets a random id, unless `headers` have one, and is retried like an idempotent one, for at most 30 s.
        """
        given = normalise_headers(headers)
        call = self._start(key, idempotent, read_from, deadline, self._attempt_timeout)
        content = read_body(body, call.until)
        try:
            if deduplicated:
                self._deduplicate(call, given)
            return call.send(self._http_attempt(method, path, params, content, given, service))
        finally:
            close_body(content)

    def lock(self, name: str, *, ttl: float = 10, wait: float | None = None, service: str | None = None) -> LockGuard:
        """Acquires the lock `name` from a cluster that serves `clusterkit_replica::locks`.

        Args:
            ttl: The seconds for which the lock outlives its last renewal: 0.1 to 86,400. The holder loses the lock in a
                failover that takes more than half of this time.
            wait: The seconds to wait for another holder, or for the cluster. `None`: for ever.
            service: As for `request`.

        Raises:
            LockHeldError: Another holder had the lock for the whole wait.
            CallError: The cluster did not respond, or has refused the request.
        """
        check_seconds(0.1, ttl=ttl)
        check_seconds(0, wait=wait or 0)
        begun = monotonic()

        def send(action: str, params: Mapping[str, str], attempt_timeout: float, deadline: float) -> Response:
            def attempt(target: Target, timeout: float) -> Response:
                query = {"name": name, **params}
                if action == "acquire":
                    # A new primary orders the waiters by this time, so it must be current in each attempt.
                    query["waited_ms"] = str(int((monotonic() - begun) * 1000))
                return self._http_attempt("POST", f"/locks/{action}", query, None, {}, service)(target, timeout)

            return self._start(name, True, ReadFrom.PRIMARY, deadline, attempt_timeout).send(attempt)

        return acquire(send, ttl, wait)

    def get_data(self, key: str) -> DataValue | None:
        """Returns the custom data under `key`, with every write that was committed before the call."""
        return self._data(get(key, consistent=True))

    def set_data(self, key: str, value: bytes) -> int:
        """Writes custom data, and returns its version."""
        return self._data(put(key, value))

    def compare_and_set(self, key: str, expected: int | None, value: bytes) -> int | None:
        """Writes if the value has the version `expected`, or with `None` does not exist. Otherwise returns `None`."""
        return self._data(put_if(key, expected, value))

    def delete_data(self, key: str) -> None:
        """Deletes custom data, if there is any under `key`."""
        self._data(delete(key))

    def list_data(self, prefix: str = "") -> dict[str, int]:
        """Returns the keys of custom data that begin with `prefix`, with their versions, as one node knows them."""
        return self._data(list_keys(prefix))

    def _data(self, request: DataRequest[T]) -> T:
        call = self._start_data(request)
        body = read_body(request.body, call.until)
        attempt = self._http_attempt(request.method, request.path, None, body, request.headers, None)
        try:
            return request.read(call.send(attempt))
        except RefusedError as error:
            return request.recover(error)
        finally:
            close_body(body)

    def _start_data(self, request: DataRequest[T]) -> Call:
        # Every node serves custom data.
        return self._start(request.path, request.method == "GET", ReadFrom.ANY_IN_SYNC, None, self._attempt_timeout)

    @staticmethod
    def _deduplicate(call: Call, headers: dict[str, str | bytes]) -> None:
        headers.setdefault("idempotency-key", secrets.token_hex(16))
        call.idempotent, call.until = True, min(call.until, monotonic() + DEDUPLICATED_MAX)

    def _http_attempt(
        self,
        method: str,
        path: str,
        params: Mapping[str, str | bytes] | None,
        body: Body,
        given: Headers,
        service: str | None,
    ) -> Callable[[Target, float], Response]:
        path = with_query(path, params)

        def attempt(target: Target, timeout: float) -> Response:
            until = monotonic() + timeout
            address, full_path = self._destination(target, service, path)
            try:
                return self._http.send(address, method, full_path, body, self._headers(target, given), timeout)
            except NoTlsError:
                if not self._detect_agent(target, service, address):
                    raise
            return attempt(target, until - monotonic())

        return attempt

    def _destination(self, target: Target, service: str | None, path: str) -> tuple[str, str]:
        if service == AGENT_SERVICE and target.node.raft_id in self._agents:
            return target.node.address, AGENT_PREFIX + path.removeprefix("/")
        return address_of(target, service), path

    def _detect_agent(self, target: Target, service: str | None, address: str) -> bool:
        """Records that `address` has no TLS. Returns whether the request has another destination now."""
        is_agent = service == AGENT_SERVICE and address != target.node.address
        if is_agent:
            self._agents.add(target.node.raft_id)
        return is_agent

    def _headers(self, target: Target, given: Headers) -> Headers:
        return {**self._authorization, EPOCH_HEADER: str(target.epoch), **given}

    def _check_process(self) -> None:
        # Not `os.register_at_fork`: servers that fork in C, such as uWSGI, may not run its hooks.
        if os.getpid() != self._pid:
            raise ForkedError(
                f"the client belongs to process {self._pid}, and this is {os.getpid()}: create it after the fork"
            )


def address_of(target: Target, service: str | None) -> str:
    address = target.node.address if service is None else target.node.services.get(service)
    if address is None:
        raise AttemptError(f"service is {service!r}, must be one of {list(target.node.services)}", Outcome.FATAL)
    return address
