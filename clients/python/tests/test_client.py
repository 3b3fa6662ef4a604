"""Tests of connecting, watching, calling and closing, against scripted servers on real sockets."""

import os
import queue
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import grpc
import pytest
from fakes import CASES, LIMIT, FakeService, Relay, connect, hang, topology

import clusterkit
from clusterkit import AttemptError, Client, Outcome, ReadFrom, _call, _follower, _limits, classify
from clusterkit._settings import load_ca, parse_seeds, parse_token
from clusterkit.v1 import clusterkit_pb2 as pb

KEY = CASES["key"]
NO_EFFECT = ("X-ClusterKit-No-Effect", "1")


def delta(base_epoch, epoch, **fields):
    cluster = CASES["topologies"]["initial"]["cluster"]
    return pb.WatchResponse(delta=pb.TopologyDelta(cluster=cluster, base_epoch=base_epoch, epoch=epoch, **fields))


def next_watch(nodes):
    return nodes[0].watches.get(timeout=LIMIT)


def our_threads():
    return [thread for thread in threading.enumerate() if thread.name.startswith("clusterkit")]


@pytest.fixture
def clock(monkeypatch):
    """The time of the budget and the breaker, as the only entry of a list."""
    now = [0.0]
    monkeypatch.setattr(_limits, "monotonic", lambda: now[0])
    return now


def test_dead_and_hanging_seeds_do_not_hold_up_the_next(nodes, dead_address):
    nodes[0].hangs = True
    with connect([dead_address, nodes[0].address, nodes[1].address], request_timeout=100 * LIMIT) as client:
        assert client.locate(KEY) == clusterkit.Target(client.topology.nodes[1], 0, 7, is_primary=True)


def test_a_failed_connect_names_its_cause(nodes, dead_address):
    with pytest.raises(clusterkit.ConnectError, match=f"{dead_address}: UNAVAILABLE"):
        connect(dead_address)
    nodes[0].topology.hash.algorithm = "crc32"
    with pytest.raises(clusterkit.TopologyError, match="algorithm is 'crc32', must be one of xxh3_64, md5"):
        connect(nodes[0].address, wait_for_seeds=LIMIT)
    assert not our_threads()


def test_seeds_without_grpc_are_not_waited_for():
    server = grpc.server(ThreadPoolExecutor(1))
    address = f"127.0.0.1:{server.add_insecure_port('127.0.0.1:0')}"
    server.start()
    with pytest.raises(clusterkit.ConnectError, match="is CLUSTERKIT_GRPC set"):
        connect(address, wait_for_seeds=100 * LIMIT)
    assert server.stop(None).wait(LIMIT)


def test_an_inherited_client_raises_and_leaves_the_connections_alone(client, service, monkeypatch):
    def put():
        return client.request(KEY, "PUT", "/", body=b"", service="kv")

    put()
    # `test_cluster` forks for real: these servers would not survive it.
    with monkeypatch.context() as child:
        child.setattr(os, "getpid", lambda: -1)
        for action in (
            put,
            lambda: client.locate(KEY),
            lambda: client.channel(service.address),
            lambda: client.wait_until(lambda _: True),
        ):
            with pytest.raises(clusterkit.ForkedError, match="create it after the fork"):
                action()
        client.close()
    put()
    first, second = (request[0] for request in service.requests)
    assert first == second


def test_a_channel_leaves_a_connection_that_has_gone_silent(nodes, monkeypatch):
    monkeypatch.setattr(_follower, "PING_INTERVAL", 1)
    monkeypatch.setattr(_follower, "PING_TIMEOUT", 1)
    with closing(Relay(nodes[0].address)) as relay:
        nodes[0].topology = topology("initial", relay.address)
        with connect(relay.address):
            next_watch(nodes)
            relay.silence()
            relay.closed.get(timeout=LIMIT)
            next_watch(nodes)


def test_arguments_are_checked_and_no_error_shows_the_token(tmp_path, dead_address):
    assert parse_seeds(" HTTP://a:1/, [::1]:2;b.c:3\n") == ["a:1", "[::1]:2", "b.c:3"]
    token = "ck1_data_aaaqeayeaudaocajbifqydiob4ibceqtcqkrmfyydenbwha5dypyvgnh"
    assert parse_token(f"\ufeff {token.upper()}\r\n") == token
    (tmp_path / "ca.pem").write_text("no certificate")
    for action, message in [
        (lambda: Client([]), "seeds has 0 addresses, must have 1 to 256"),
        (lambda: Client("a:65536"), "a seed is 'a:65536', must be host:port"),
        (lambda: Client(token), "must be host:port"),
        (lambda: Client(dead_address, deadline=0), "deadline is 0, must be 0.001 to"),
        (lambda: Client(dead_address, token=token), "token needs ca_file"),
        (lambda: Client(dead_address, ca_file=tmp_path / "ca.pem"), "must contain certificates"),
        (lambda: parse_token(token[:-1]), "56 letters and digits"),
        (lambda: parse_token(token.replace("data", "read")), "wrong character"),
    ]:
        with pytest.raises(ValueError, match=message) as raised:
            action()
        assert token[10:30] not in str(raised.value)


def test_the_watch_moves_to_another_node_after_a_failure_or_a_bad_delta(client, nodes):
    first, epoch, stream = next_watch(nodes)
    assert epoch == 10
    stream.put(delta(10, 11, rows=[pb.Row(partition=0, epoch=11, primary=2)]))
    assert client.wait_until(lambda it: it.epoch == 11, LIMIT)
    assert client.locate(KEY).node.id == "b"

    # The client had one seed, so it has learned these addresses.
    first.close()
    second, epoch, stream = next_watch(nodes)
    assert (second is not first, epoch) == (True, 11)

    stream.put(delta(12, 13))
    _, epoch, stream = next_watch(nodes)
    assert epoch == 11
    stream.put(delta(11, 14, rows=[pb.Row(partition=0, epoch=14)]))
    assert client.wait_until(lambda it: it.epoch == 14, LIMIT)
    with pytest.raises(clusterkit.NoTargetError, match="partition 0 has no primary at epoch 14"):
        client.locate(KEY)


def test_the_watch_leaves_silent_nodes(nodes):
    with connect(nodes[0].address, idle_timeout=0.05):
        first = next_watch(nodes)[0]
        assert any(next_watch(nodes)[0] is not first for _ in range(20))


def test_the_watch_leaves_a_node_that_misses_a_change(nodes):
    with connect(nodes[0].address, verify_interval=0.01) as client:
        stale = next_watch(nodes)[0]
        for node in nodes:
            if node is not stale:
                node.topology = topology("failed_over", *(it.address for it in nodes))
        assert next_watch(nodes)[1] == 12
        assert client.locate(KEY).node.id == "b"


def test_a_refresh_skips_a_node_of_another_cluster(client, nodes):
    addresses = [node.address for node in nodes]
    nodes[0].topology = topology("initial", *addresses, cluster="08" * 16, epoch=99)
    nodes[2].topology = topology("failed_over", *addresses)

    def attempt(target, _timeout):
        if target.node.id == "a":
            raise AttemptError("moved", Outcome.MOVED, epoch=12)
        return target.node.id

    assert (client.call(KEY, attempt), client.topology.epoch) == ("b", 12)


def test_reads_from_any_replica_take_turns(client):
    served = [client.call(KEY, lambda target, _: target.node.id, read_from=ReadFrom.ANY_IN_SYNC) for _ in range(6)]
    assert "".join(served) in "abcabcab"


def test_only_idempotent_attempts_get_the_attempt_timeout(nodes):
    with connect(nodes[0].address, attempt_timeout=2, deadline=10_000) as client:
        assert client.call(KEY, lambda _, timeout: timeout, idempotent=True) == 2
        assert 2 < client.call(KEY, lambda _, timeout: timeout) <= 10_000
        with pytest.raises(ZeroDivisionError):
            client.call(KEY, lambda *_: 1 / 0, idempotent=True)


def test_close_ends_the_watch_and_running_calls(client, nodes):
    next_watch(nodes)
    attempted = queue.SimpleQueue()

    def attempt(*_):
        attempted.put(None)
        raise TimeoutError

    with ThreadPoolExecutor() as pool:
        call = pool.submit(client.call, KEY, attempt, idempotent=True, deadline=100 * LIMIT)
        wait = pool.submit(client.wait_until, lambda _: False)
        attempted.get(timeout=LIMIT)
        client.close()
        assert isinstance(call.exception(LIMIT), clusterkit.UnknownOutcomeError)
        assert wait.result(LIMIT) is False
    assert not our_threads()
    with pytest.raises(clusterkit.ClosedError):
        client.call(KEY, attempt)


def test_grpc_tells_a_failed_connect_from_a_broken_connection(client, nodes, dead_address):
    def start(address):
        return client.channel(address).unary_unary("/clusterkit.v1.Cluster/Fail").future(b"", timeout=LIMIT)

    refused = classify(start(dead_address).exception())
    assert (refused.outcome, refused.unreachable) == (Outcome.UNAVAILABLE, True)

    received = threading.Event()
    nodes[0].fail = lambda context: (received.set(), hang(context))
    running = start(nodes[0].address)
    assert received.wait(LIMIT)
    nodes[0].close()
    assert running.code() is grpc.StatusCode.UNAVAILABLE
    assert classify(running.exception()).outcome is Outcome.UNKNOWN


def test_a_request_has_the_epoch_and_reuses_only_open_connections(client, service):
    def put():
        return client.request(KEY, "PUT", "/set?a=1", params={"key": "ä &"}, body=b"value", service="kv")

    response = put()
    assert (response.status, response.headers["content-length"], response.body) == (200, "4", b"fine")
    _, path, headers, body = service.requests[0]
    assert (path, headers["x-clusterkit-epoch"], body) == ("/set?a=1&key=%C3%A4%20%26", "7", b"value")

    service.respond = lambda handler: (handler.reply(200, b""), setattr(handler, "close_connection", True))
    put()
    service.closed.get(timeout=LIMIT)
    put()
    first, second, third = (request[0] for request in service.requests)
    assert first == second != third


def test_each_attempt_of_a_waiter_tells_how_long_it_has_waited(client, service):
    waited = []

    def respond(handler):
        waited.append(int(handler.path.rpartition("waited_ms=")[2]))
        threading.Event().wait(0.02)
        handler.reply(503 if len(waited) == 1 else 409, b"", headers=[NO_EFFECT])

    service.respond = respond
    with pytest.raises(clusterkit.LockHeldError):
        client.lock(KEY, wait=0, service="kv")
    assert waited[1] >= waited[0] + 19


def test_a_failed_request_says_whether_it_may_have_had_an_effect(client, service, monkeypatch):
    def put(path="/", service="kv"):
        return client.request(KEY, "PUT", path, body=b"", service=service)

    statuses = iter([503, 421, 404])
    service.respond = lambda handler: handler.reply(next(statuses), b"\x1bwhy", headers=[NO_EFFECT])
    with pytest.raises(clusterkit.RefusedError, match=r"attempt 3 on a: status 404: '\\x1bwhy'") as raised:
        put()
    assert raised.value.status == 404

    for partial in (
        lambda _: None,
        lambda handler: handler.reply(200, b"half", missing=4),
        lambda handler: handler.reply(503, b"upstream connect error or disconnect/reset before headers"),
    ):
        service.requests.clear()
        service.respond = lambda handler, partial=partial: (
            partial(handler),
            setattr(handler, "close_connection", True),
        )
        with pytest.raises(clusterkit.UnknownOutcomeError):
            put()
        assert len(service.requests) == 1

    with pytest.raises(clusterkit.RefusedError, match="service is 'mail', must be one of"):
        put(service="mail")
    with pytest.raises(ValueError, match="must be percent-encoded"):
        put("/a b")
    monkeypatch.setattr(_call, "ATTEMPTS_MAX", 2)
    with pytest.raises(clusterkit.UnservedError, match="cannot connect"):
        put(service="dead")


def test_interim_responses_are_skipped(client, service):
    def respond(handler):
        handler.wfile.write(b"HTTP/1.1 102 Processing\r\n\r\nHTTP/1.1 103 Early Hints\r\nlink: </a>\r\n\r\n")
        handler.reply(200, handler.path.encode())

    service.respond = respond
    for path in ("/first", "/second"):
        response = client.request(KEY, "PUT", path, body=b"", service="kv")
        assert (response.body.decode(), "link" in response.headers) == (path, False)


def test_only_a_redirect_to_the_owner_is_followed(client, service):
    with closing(FakeService()) as owner:
        service.respond = lambda handler: handler.reply(307, b"", headers=[("x-clusterkit-owner", owner.address)])
        assert client.request(KEY, "PUT", "/a", body=b"value", service="kv").body == b"fine"
        service.respond = lambda handler: handler.reply(307, b"", headers=[("location", f"//{owner.address}/a")])
        with pytest.raises(clusterkit.RefusedError):
            client.request(KEY, "PUT", "/a", body=b"value", service="kv")
        assert [(request[1], request[3]) for request in owner.requests] == [("/a", b"value")]


def test_a_request_to_a_hanging_service_times_out_and_is_retried(nodes, service):
    nodes[0].topology.nodes[0].services["kv"] = service.address
    # The first request gets no response: its handler waits until the client closes the connection.
    service.respond = lambda handler: handler.reply(200, b"") if service.requests[1:] else handler.rfile.read()
    with connect(nodes[0].address, attempt_timeout=0.5) as client:
        assert client.request(KEY, "PUT", "/", body=b"", service="kv", idempotent=True).status == 200
    assert len(service.requests) > 1


def test_retries_are_earned_by_calls_and_by_time(clock):
    budget = _limits.RetryBudget()

    def takes(calls=0, seconds=0):
        clock[0] += seconds
        for _ in range(calls):
            budget.record_call()
        return sum(budget.take() for _ in range(1000))

    assert [takes(), takes(calls=1000), takes(seconds=1), takes(calls=100_000, seconds=1000)] == [100, 200, 10, 300]
    budget.refund()
    assert takes() == 1


def test_a_call_without_budget_waits_instead_of_retrying(clock, client):
    while client._budget.take():
        pass
    attempts = []

    def attempt(target, _timeout):
        attempts.append(target)
        raise ConnectionRefusedError

    with pytest.raises(clusterkit.UnservedError):
        client.call(KEY, attempt, deadline=0.3)
    assert len(attempts) <= 1


def test_one_call_at_a_time_probes_an_unreachable_node(clock, client, monkeypatch):
    monkeypatch.setattr(_call, "UNREACHABLE_MIN", 0)

    def tried(after):
        clock[0] += after
        ids = []

        def attempt(target, _timeout):
            ids.append(target.node.id)
            if target.node.id == "a":
                raise TimeoutError

        client.call(KEY, attempt, idempotent=True, read_from=ReadFrom.PRIMARY_FIRST)
        return "".join(ids)

    assert [tried(after) for after in (0, 0.15, 0.1, 0, 0.35, 0.1)] == ["ab", "b", "ab", "b", "b", "ab"]


def test_the_end_of_an_iterator_in_an_attempt_ends_the_call_unchanged(client):
    with pytest.raises(StopIteration):
        client.call("a", lambda *_: next(iter([])))


@pytest.mark.parametrize(
    ("saved", "cause"),
    [
        ("text".encode("utf-16"), "must be saved as UTF-8"),
        ("# Müller".encode("latin-1"), "must be saved as UTF-8"),
        ("# Müller".encode(), "only ASCII characters"),
        ("text\r\n".encode("utf-8-sig"), "must contain certificates"),
    ],
)
def test_an_unusable_ca_file_is_refused_with_its_cause(tmp_path, saved, cause):
    (tmp_path / "ca.pem").write_bytes(saved)
    with pytest.raises(ValueError, match=cause):
        load_ca(tmp_path / "ca.pem")
