"""Tests against real `kv` processes in a secured cluster. `CLUSTERKIT_KV` is the path of the binary."""

import asyncio
import itertools
import json
import os
import queue
import re
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import pytest
from fakes import LIMIT, connect

import clusterkit
from clusterkit._http import HttpPool
from clusterkit._settings import load_ca
from clusterkit.aio import AsyncClient
from clusterkit.v1 import clusterkit_pb2 as pb

WRITERS = 4


class Kv:
    """One node on a free port. Its log goes to the output of the test."""

    def __init__(self, stack, directory, name, **variables):
        binary = os.environ.get("CLUSTERKIT_KV") or pytest.fail("set CLUSTERKIT_KV to the path of the binary `kv`")
        self.directory = directory / name
        environment = {
            "NODE_ID": name,
            "HTTP_ADDR": "127.0.0.1:0",
            "KV_PORT": "0",
            "DATA_DIR": str(self.directory),
            "CLUSTERKIT_GRPC": "true",
            "CLUSTERKIT_PARTITIONS": "8",
            "CLUSTERKIT_KEY_GROUPS": "true",
            "NO_COLOR": "1",
            **variables,
        }
        self.process = subprocess.Popen([Path(binary).resolve()], env=environment, stderr=subprocess.PIPE, text=True)
        started = queue.SimpleQueue()
        self._reader = threading.Thread(target=self._read_log, args=(name, started))
        self._reader.start()
        stack.callback(self.kill)
        self.address = started.get(timeout=LIMIT)
        assert self.address, f"{name} exited with {self.process.wait()}"

    def _read_log(self, name, started):
        with self.process.stderr as log:
            for line in log:
                print(name, line, end="")
                if found := re.search(r'started http="([^"]+)"', line):
                    started.put(found[1])
        started.put(None)

    def kill(self):
        self.process.kill()
        self.process.wait()
        self._reader.join()

    def file(self, name):
        """Returns the path of a file that the node publishes, once it is there."""
        eventually((self.directory / name).exists)
        return self.directory / name


def eventually(condition):
    until = time.monotonic() + LIMIT
    while not condition():
        assert time.monotonic() < until, "waited too long"
        time.sleep(0.05)


def rpc(client, address, name, request, response_type, timeout=LIMIT):
    method = client.channel(address).unary_unary(f"/clusterkit.v1.Cluster/{name}")
    return response_type.FromString(method(request.SerializeToString(), timeout=timeout))


def wait_until_a_node_may_fail(client, node):
    def may_fail():
        status = rpc(client, node.address, "GetStatus", pb.GetStatusRequest(), pb.GetStatusResponse)
        return status.state == "healthy" and status.nodes.up == 3 and status.may_fail.nodes == 1

    eventually(may_fail)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    """Three nodes, and a token with the role `data`. The last test kills one of them."""
    directory = tmp_path_factory.mktemp("cluster")
    with ExitStack() as stack:
        first = Kv(stack, directory, "node-1", SECURE="true")
        nodes = {"node-1": first}
        for name in ("node-2", "node-3"):
            nodes[name] = Kv(stack, directory, name, JOIN_ADDR=first.address, TOKEN_FILE=str(first.file("join-token")))
        ca_file, operator = first.file("ca.pem"), first.file("operator").read_text()
        with connect(first.address, token=operator, ca_file=ca_file, wait_for_seeds=LIMIT) as client:
            wait_until_a_node_may_fail(client, first)
        http = HttpPool(load_ca(ca_file)[1])
        stack.callback(http.close)
        headers = {"authorization": f"Bearer {operator.strip()}", "content-type": "application/json"}
        created = http.send(first.address, "POST", "/v1/tokens", b'{"name":"python","grant":"data"}', headers, LIMIT)
        credentials = {"token": json.loads(created.body)["token"], "ca_file": ca_file}

        def accepts(node):
            try:
                connect(node.address, wait_for_seeds=1, **credentials).close()
            except clusterkit.ConnectError:
                return False
            return True

        eventually(lambda: all(map(accepts, nodes.values())))
        yield SimpleNamespace(first=first, nodes=nodes, credentials=credentials)


def test_the_example_of_the_readme_runs(cluster):
    # `cargo xtask compat` names the manual of the previous release.
    manual = Path(os.environ.get("RELEASED_MANUAL", Path(__file__).parents[3]))
    readme = (manual / "clients/python/README.md").read_text(encoding="utf-8")
    (example,) = re.findall(r"^```python\n(.*?)^```", readme, re.MULTILINE | re.DOTALL)
    first, token = cluster.first, cluster.credentials["token"]
    environment = {**os.environ, "SEEDS": first.address, "TOKEN": token, "DATA_DIR": str(first.directory)}
    run = subprocess.run([sys.executable, "-c", example], env=environment, capture_output=True, timeout=LIMIT)
    assert run.returncode == 0, run.stderr.decode()
    partition, value, status = run.stdout.decode().splitlines()
    assert (partition, json.loads(value), status) == ("1", {"key": "user:1", "value": "Ada"}, "404")


def test_the_child_of_a_fork_needs_a_client_of_its_own(cluster):
    program = """
import os, sys
from clusterkit import Client, ForkedError

def connect():
    return Client(sys.argv[1], token=sys.argv[2], ca_file=sys.argv[3], wait_for_seeds=60, deadline=60)

def put(client):
    return client.request("a", "PUT", "/kv/set?key=a", body=b"", idempotent=True).status

with connect() as parent:
    put(parent)
    if os.fork() == 0:
        try:
            put(parent)
        except ForkedError:
            parent.close()
            print("child", put(connect()), flush=True)
        os._exit(0)
    os.wait()
    print("parent", put(parent))
"""
    arguments = [cluster.first.address, cluster.credentials["token"], cluster.credentials["ca_file"]]
    run = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=LIMIT)
    assert run.stdout.splitlines() == ["child 200", "parent 200"], run.stderr


@pytest.mark.parametrize("preloaded", ["sys", "clusterkit"])
def test_a_client_under_gevent_lets_other_greenlets_run(cluster, dead_address, preloaded):
    program = f"""
import {preloaded}
from gevent import monkey
monkey.patch_all()
import gevent, sys
from clusterkit import Client

waiting = gevent.spawn(Client, "{dead_address}", wait_for_seeds=600)
with Client(sys.argv[1], token=sys.argv[2], ca_file=sys.argv[3], wait_for_seeds=60, deadline=60) as client:
    def put(number):
        with client.lock(f"green-{{number}}"):
            gevent.sleep(0.1)
            return client.request("a", "PUT", "/kv/set?key=a", body=b"", idempotent=True).status

    print(*(greenlet.get() for greenlet in [gevent.spawn(put, number) for number in range(3)]))
waiting.kill()
"""
    arguments = [cluster.first.address, cluster.credentials["token"], cluster.credentials["ca_file"]]
    run = subprocess.run([sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=LIMIT)
    assert (run.returncode, run.stdout) == (0, "200 200 200\n"), run.stderr


def test_a_grpc_call_has_the_token_and_the_nodes_agree_on_partitions(cluster):
    with connect(cluster.first.address, **cluster.credentials) as client:
        for key in ("", "ä", "{user:1}:cart", *map(str, range(20))):

            def attempt(target, timeout, key=key):
                request = pb.LocateRequest(key=key)
                return rpc(client, target.node.address, "Locate", request, pb.LocateResponse, timeout)

            assert client.call(key, attempt, idempotent=True).partition == client.topology.partition(key)


def test_nothing_is_sent_to_a_server_that_cannot_be_verified(cluster, tmp_path):
    first, credentials = cluster.first, cluster.credentials
    with pytest.raises(clusterkit.ConnectError, match="UNAUTHENTICATED"):
        connect(first.address, ca_file=credentials["ca_file"])
    with ExitStack() as stack:
        other = Kv(stack, tmp_path, "other", SECURE="true")
        # Had the request been sent, the node would respond with UNAUTHENTICATED and 401.
        with pytest.raises(clusterkit.ConnectError, match=r"UNAVAILABLE.*failed to connect"):
            connect(other.address, **credentials)
        with pytest.raises(clusterkit.AttemptError, match="CERTIFICATE_VERIFY_FAILED") as raised:
            HttpPool(load_ca(credentials["ca_file"])[1]).send(other.address, "GET", "/kv/stats", None, {}, LIMIT)
        assert raised.value.outcome is clusterkit.Outcome.UNAVAILABLE


@pytest.mark.parametrize("algorithm", ["xxh3_64", "md5"])
def test_a_client_follows_nodes_without_grpc(tmp_path, caplog, algorithm):
    with ExitStack() as stack:
        first = Kv(stack, tmp_path, "node-1", CLUSTERKIT_GRPC="false", CLUSTERKIT_HASH=algorithm)
        client = stack.enter_context(connect(first.address, wait_for_seeds=LIMIT))
        second = Kv(stack, tmp_path, "node-2", JOIN_ADDR=first.address, CLUSTERKIT_HASH=algorithm)
        assert client.wait_until(lambda topology: len({row.primary for row in topology.rows}) == 2, LIMIT)

        def fetched(node):
            with connect(node.address, wait_for_seeds=LIMIT) as other:
                return other.topology.nodes, other.topology.rows

        # The deltas and the document of HTTP give what gRPC does.
        eventually(lambda: (client.topology.nodes, client.topology.rows) == fetched(first) == fetched(second))
        assert "unusable update" not in caplog.text


def test_a_client_outlives_a_rotation_of_the_ca(tmp_path):
    with ExitStack() as stack:
        node = Kv(stack, tmp_path, "node-1", SECURE="true")
        ca_file, token = node.file("ca.pem"), node.file("operator").read_text()
        before, headers = ca_file.read_text(), {"content-type": "application/json"}
        with connect(node.address, token=token, ca_file=ca_file, wait_for_seeds=LIMIT) as operator:
            created = operator.request("a", "POST", "/v1/tokens", body=b'{"name":"a","grant":"data"}', headers=headers)
            token = json.loads(created.body)["token"]
            client = stack.enter_context(connect(node.address, token=token, ca_file=ca_file, wait_for_seeds=LIMIT))
            operator.request("a", "POST", "/v1/authority/rotate", body=b'{"overlap_s":0}', headers=headers)
        eventually(lambda: before not in ca_file.read_text())
        # The restart ends all connections.
        node.kill()
        Kv(stack, tmp_path, "node-1", SECURE="true", HTTP_ADDR=node.address)
        assert client.get_data("a") is None

        def attempt(target, timeout):
            return rpc(client, target.node.address, "GetStatus", pb.GetStatusRequest(), pb.GetStatusResponse, timeout)

        assert client.call("a", attempt, idempotent=True).nodes.total == 1


def increment(client, key, **options):
    response = client.request(key, "POST", "/kv/incr", params={"key": key}, deduplicated=True, **options)
    return json.loads(response.body)["value"]


def test_a_deduplicated_call_is_retried_after_a_lost_response_and_counts_once(cluster, monkeypatch):
    send, lost = HttpPool.send, []

    def lose_first_response(pool, address, method, path, body, headers, timeout):
        response = send(pool, address, method, path, body, headers, timeout)
        if method == "POST" and headers["idempotency-key"] not in lost:
            lost.append(headers["idempotency-key"])
            raise ConnectionResetError
        return response

    monkeypatch.setattr(HttpPool, "send", lose_first_response)
    with connect(cluster.first.address, **cluster.credentials) as client:
        assert [increment(client, "count") for _ in range(3)] == [1, 2, 3]
        assert [increment(client, "count", headers={"Idempotency-Key": "mine"}) for _ in range(2)] == [4, 4]
        with pytest.raises(clusterkit.UnknownOutcomeError):
            client.request("count", "POST", "/kv/incr?key=count", headers={"Idempotency-Key": "not declared"})
    assert len(lost) == 5


def test_a_lock_is_renewed_until_it_is_released_or_lost(cluster):
    with connect(cluster.first.address, **cluster.credentials) as client, ThreadPoolExecutor() as pool:
        with client.lock("report", ttl=3) as first:
            with pytest.raises(clusterkit.LockHeldError):
                client.lock("report", wait=4)
            assert not first.wait_lost(0)
            waiting = pool.submit(client.lock, "report", ttl=3)
        second = waiting.result(LIMIT)
        assert (first.is_held, second.is_held) == (False, True)
        assert second.token > first.token
        client.request("report", "POST", f"/locks/release?name=report&token={second.token}", idempotent=True)
        assert second.wait_lost(LIMIT)


def test_both_clients_share_custom_data(cluster):
    async def run(client):
        async with await AsyncClient.connect(cluster.first.address, deadline=LIMIT, **cluster.credentials) as other:
            for key in ("mode/a b?ä", ".."):
                assert (client.get_data(key), await other.get_data(key)) == (None, None)
                first = client.compare_and_set(key, None, b"1")
                assert await other.compare_and_set(key, None, b"2") is None
                assert await other.get_data(key) == clusterkit.DataValue(b"1", first)
                second = await other.compare_and_set(key, first, b"")
                assert client.compare_and_set(key, first, b"3") is None
                assert client.get_data(key) == clusterkit.DataValue(b"", second)
            third = await other.set_data("mode/b", b"4")
            eventually(lambda: client.list_data("mode/").get("mode/b") == third)
            await other.delete_data("mode/b")
            client.delete_data("mode/b")
            assert client.get_data("mode/b") is None

    with connect(cluster.first.address, **cluster.credentials) as client:
        asyncio.run(run(client))


def test_the_asyncio_client_counts_concurrent_calls_once_and_cancels_a_slow_attempt(cluster):
    async def run():
        async with await AsyncClient.connect(cluster.first.address, deadline=LIMIT, **cluster.credentials) as client:
            calls = (client.request("n", "POST", "/kv/incr", params={"key": "n"}, deduplicated=True) for _ in range(50))
            assert sorted(json.loads(it.body)["value"] for it in await asyncio.gather(*calls)) == list(range(1, 51))
            with pytest.raises(clusterkit.RefusedError) as refused:
                await client.request("none", "GET", "/kv/get?key=none", idempotent=True)
            assert refused.value.status == 404

            failures = [clusterkit.AttemptError("", clusterkit.Outcome.UNAVAILABLE), None]

            async def attempt(target, _):
                if not failures:
                    return target
                raise failures.pop(0) or await asyncio.Future()

            assert await client.call("n", attempt, idempotent=True) == client.locate("n")
            with pytest.raises(clusterkit.UnknownOutcomeError, match="no response within"):
                await client.call("n", lambda *_: asyncio.Future(), deadline=0.05)

    asyncio.run(run())


def test_no_acknowledged_write_is_lost_when_a_primary_is_killed(cluster, caplog):
    acknowledged, stop = [], threading.Event()

    def write(writer):
        for number in itertools.takewhile(lambda _: not stop.is_set(), itertools.count()):
            # Writer 0 writes only to the partition whose primary is killed.
            key = f"{writer}:{number}" if writer else f"{{hot}}:{number}"
            client.request(key, "PUT", "/kv/set", params={"key": key}, body=key.encode(), idempotent=True)
            acknowledged.append(key)

    def wait_for_hot_writes():
        before = len(acknowledged)
        eventually(
            lambda: any(it.done() for it in writers) or sum("{hot}" in key for key in acknowledged[before:]) >= 20
        )

    with connect(cluster.first.address, **cluster.credentials) as client:
        wait_until_a_node_may_fail(client, cluster.first)
        victim = client.locate("hot").node.id
    # The victim is the only seed, so the client must have learned the other addresses.
    seed = cluster.nodes[victim].address
    with (
        connect(seed, **cluster.credentials) as client,
        connect(seed, **cluster.credentials) as observer,
        ThreadPoolExecutor() as pool,
    ):
        writers = [pool.submit(write, writer) for writer in range(WRITERS)]
        try:
            wait_for_hot_writes()
            cluster.nodes[victim].kill()
            wait_for_hot_writes()
        finally:
            stop.set()
        for writer in writers:
            writer.result()
        promoted = client.locate("hot")
        assert promoted.node.id != victim
        # The observer makes no calls, so only its watch can tell it about the failover.
        assert observer.wait_until(lambda it: it.rows[promoted.partition].epoch >= promoted.epoch, LIMIT)
        assert "unusable update" not in caplog.text

        def read(key):
            response = client.request(key, "GET", "/kv/get", params={"key": key}, idempotent=True)
            return json.loads(response.body)["value"]

        assert list(pool.map(read, acknowledged)) == acknowledged
        print(f"read {len(acknowledged)} acknowledged writes back")
