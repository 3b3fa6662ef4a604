"""What clients and the application see of requests, hooks and the local API."""

import http.client
import json
import os
import queue
import time

import grpc
import pytest
from cluster import LIMIT, PARTITIONS, STATELESS, eventually, exchange, recorder, request
from websockets.exceptions import ConnectionClosed
from websockets.sync.client import connect


def hand_over(node):
    assert node.admin(f"/v1/nodes/{node.id}/handover", "POST")[0] in (200, 202)


def test_a_request_reaches_the_owner_with_headers_that_no_client_can_forge(cluster):
    cluster.flags = ["--key", "query:id", "--key", "header:x-id", "--local", "/about", "--hooks", "/hooks"]
    nodes = cluster.start(*[recorder("hooks")] * 3)
    (key,) = nodes[0].keys()
    partition = nodes[1].api(f"/v1/locate?key={key}")[1]["partition"]
    forged = {"x-clusterkit-partition": "99", "X_ClusterKit_Fencing_Token": "99", "x-clusterkit-hook": "delete"}
    forged |= {"connection": "x-clusterkit-fencing-token", "x-forwarded-for": "10.0.0.1", "host": "shop"}
    for node in nodes:
        # The cluster port has this path too.
        status, seen = request(node.listen, f"/v1/nodes?id={key}", "POST", b"apple", forged)
        assert (status, seen["node"], seen["path"], seen["body"]) == (200, "node-1", f"/v1/nodes?id={key}", "apple")
        assert (seen["partition"], seen["was_acquired"]) == (partition, True)
        assert (seen["headers"]["host"], seen["headers"]["x-forwarded-for"]) == ("shop", "10.0.0.1, 127.0.0.1")
        assert not {"x_clusterkit_fencing_token", "x-clusterkit-hook"} & seen["headers"].keys()
        assert request(node.listen, "/", headers={"x-id": key})[1]["node"] == "node-1"

        status, seen = request(node.listen, "/about", headers=forged)
        assert (status, seen["node"], seen["partition"]) == (200, node.id, -1)
        status, problem = request(node.listen, "/other")
        assert (status, "the query parameter `id`" in problem["message"]) == (400, True)
        assert request(node.listen, f"/hooks/delete?id={key}", "POST")[0] == 403
        assert request(node.port, f"/app/hooks/delete?id={key}", "POST")[0] == 403
        assert len(request(node.listen, f"/?id={key}", "POST", b"x" * (20 << 20))[1]["body"]) == 20 << 20


def test_the_workers_share_a_connection_while_one_is_enough_and_close_idle_ones(cluster):
    workers = 8
    cluster.flags, cluster.variables["TOKIO_WORKER_THREADS"] = STATELESS, str(workers)
    (node,) = cluster.start(recorder("stream"))

    def connections():
        # The recorder has a thread for each, besides three of its own.
        return len(os.listdir(f"/proc/{node.app_pid()}/task")) - 3

    # Each request has a new connection to the agent, and so the next worker.
    assert len({request(node.listen, "/keys/a")[1]["port"] for _ in range(2 * workers)}) < workers / 2

    clients = [http.client.HTTPConnection("127.0.0.1", node.listen, LIMIT) for _ in range(2 * workers)]
    for client in clients:
        client.request("POST", "/keys/a", headers={"content-length": "1"})
    eventually(lambda: connections() >= len(clients))
    for client in clients:
        client.send(b"x")
        assert json.load(client.getresponse())["body"] == "x"
        client.close()
    # The health check keeps one.
    eventually(lambda: connections() <= 1)


def test_a_partition_gets_requests_only_after_acquired_has_succeeded(cluster):
    refusal = cluster.directory / "record.refuse-acquired"
    refusal.touch()
    (node,) = cluster.start(recorder("hooks"))
    status, problem = request(node.listen, "/keys/a")
    assert (status, "has not acquired" in problem["message"]) == (503, True)
    assert len(cluster.records("refused acquired", partition=0)) > 1
    assert cluster.records("work") == []
    refusal.unlink()
    assert eventually(lambda: request(node.listen, "/keys/a")[1].get("was_acquired"))


def test_a_moving_partition_is_copied_released_acquired_and_deleted_in_this_order(cluster):
    cluster.variables["CLUSTERKIT_REPLICATION_FACTOR"] = "1"
    (old,) = cluster.start(recorder("hooks"))
    eventually(lambda: len(cluster.records("acquired")) == PARTITIONS)
    refusal, since = cluster.directory / "record.refuse-copy", time.monotonic()
    refusal.touch()
    refused = []
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(cluster, "settle", lambda: refused.extend(eventually(lambda: cluster.records("refused copy"))))
        (new,) = cluster.start(recorder("hooks"))
    assert [hook for hook in cluster.records("release") if hook["token"] is not None] == []
    refusal.unlink()
    cluster.settle()
    partition = refused[0]["partition"]
    eventually(lambda: len(cluster.records("acquired", "delete", since=since, partition=partition)) == 2)
    copy, release, *rest = cluster.records("copy", "release", "acquired", "delete", since=since, partition=partition)
    assert (copy["event"], copy["node"], [it["id"] for it in copy["sources"]]) == ("copy", new.id, [old.id])
    assert (release["event"], release["node"], release["lost"]) == ("release", old.id, False)
    assert {(it["event"], it["node"]) for it in rest} == {("acquired", new.id), ("delete", old.id)}


def test_websockets_and_streams_pass_through_any_node_and_end_with_the_ownership(cluster):
    owner, other, _ = cluster.start(*[recorder("asgi")] * 3)
    (key,) = owner.keys()
    sockets = [
        cluster.enter_context(connect(f"ws://127.0.0.1:{it.listen}/rooms/{key}", proxy=None)) for it in (owner, other)
    ]
    streams = []
    for node, socket in zip((owner, other), sockets, strict=True):
        socket.send("hello")
        assert socket.recv(LIMIT) == "node-1 hello"
        connection = http.client.HTTPConnection("127.0.0.1", node.listen, LIMIT)
        cluster.callback(connection.close)
        connection.request("GET", f"/stream/{key}")
        streams.append(connection.getresponse())
        assert streams[-1].readline() == b"node-1\n"
    hand_over(owner)
    for socket, stream in zip(sockets, streams, strict=True):
        with pytest.raises(ConnectionClosed):
            socket.recv(LIMIT)
        with pytest.raises(http.client.IncompleteRead):
            stream.read()


def test_grpc_passes_through_any_node_and_ends_with_the_ownership(cluster):
    cluster.flags = ["--stateless", "--key", "header:room"]
    owner, other = cluster.start(*[recorder("grpc")] * 2)
    metadata, calls = [("room", *owner.keys())], []
    for node in (owner, other):
        channel = cluster.enter_context(
            grpc.insecure_channel(f"127.0.0.1:{node.listen}", [("grpc.enable_http_proxy", 0)])
        )
        echo = channel.stream_stream("/test.Echo/Echo")
        call = echo(iter([b"a", b"b"]), metadata=metadata, timeout=LIMIT)
        assert list(call) == [b"node-1 a", b"node-1 b"]
        assert int(dict(call.trailing_metadata())["token"]) > 0
        assert echo(iter([]), timeout=LIMIT).code() == grpc.StatusCode.INVALID_ARGUMENT
        messages = queue.SimpleQueue()
        cluster.callback(messages.put, None)
        messages.put(b"c")
        calls.append(echo(iter(messages.get, None), metadata=metadata, timeout=LIMIT))
        assert next(calls[-1]) == b"node-1 c"
    hand_over(owner)
    assert [it.code() for it in calls] == [grpc.StatusCode.UNKNOWN] * 2


def test_the_local_api_serves_only_the_application(cluster):
    first, second = cluster.start(*[recorder("hooks")] * 2)
    for headers in ({}, {"authorization": "Bearer the token of the local APX"}):
        assert request(first.api_port, "/v1/owned", headers=headers)[0] == 401
    placement = second.api(f"/v1/locate?key={first.keys()[0]}")[1]
    partition = placement["partition"]
    assert (placement["node"], [it["id"] for it in placement["write_set"]]) == ("node-2", ["node-1", "node-2"])
    assert placement["primary"]["services"] == {"app": f"127.0.0.1:{first.listen}"}
    status, problem = first.api("/v1/partitions/12")
    assert (status, problem["message"]) == (400, "partition is `12`, must be a whole number from 0 to 11")

    assert first.api("/v1/data/a/b", "PUT", b"one", {"if-none-match": "*"})[0] == 200
    assert second.api("/v1/data/a/b", "PUT", b"two", {"if-none-match": "*"})[0] == 412
    assert second.api("/v1/data/a/b", "PUT", b"t", {"content-range": "bytes 0-0/3"})[0] == 400
    assert second.api("/v1/data/a/b?consistent=true") == (200, b"one")
    (entry,) = second.api("/v1/data?prefix=a/")[1]["entries"]
    assert second.api("/v1/data/a/b", "PUT", b"two", {"if-match": f'"{entry["version"]}"'})[0] == 200
    assert second.api("/v1/data/a/b", "DELETE")[0] == 204
    assert first.api("/v1/data/a/b?consistent=true")[0] == 404
    assert first.api("/v1/data/large", "PUT", b"x" * (2 << 20))[0] == 400

    seen = second.api(f"/v1/partitions/{partition}/primary/page/a%20b?after=/x", "POST", b"x" * 8_000_000)[1]
    assert (seen["node"], seen["path"], seen["was_acquired"]) == ("node-1", "/hooks/peer/page/a%20b?after=/x", True)
    assert len(seen["body"]) == 8_000_000
    assert [second.api(f"/v1/nodes/{it.id}/merge")[1]["node"] for it in (first, second)] == ["node-1", "node-2"]
    assert second.api("/v1/nodes/node-9/merge")[0] == 404


@pytest.mark.parametrize("measure", ["requests", "units"])
def test_the_cluster_balances_by_load(cluster, measure):
    cluster.flags = [*STATELESS, "--balance", "primaries", "--balance-by", measure, "--load-interval-ms", "250"]
    hot, *_ = cluster.start(*[recorder("stream")] * 3)
    keys = hot.keys(4)
    partitions = [hot.api(f"/v1/locate?key={key}")[1]["partition"] for key in keys]

    def owners():
        for partition in partitions * 5 if measure == "units" else []:
            assert hot.api(f"/v1/partitions/{partition}/load", "POST", json.dumps({"units": 50}))[0] == 204
        return {request(hot.listen, f"/keys/{key}")[1]["node"] for key in keys * 10}

    eventually(lambda: len(owners()) == 3)


def test_a_request_without_a_key_gets_a_cookie_that_keeps_it_on_one_node(cluster):
    cluster.flags = ["--stateless", "--key", "query:room", "--sticky", "ck", "--local", "/here"]
    nodes, owners = cluster.start(*[recorder("stream")] * 3), set()
    for node in nodes * 15:
        status, first, headers = exchange(node.listen, "/page", headers={"cookie": "a=1; ck="})
        ((cookie, attributes),) = (line.split("; ", 1) for line in headers.get_all("set-cookie"))
        assert (status, first["headers"]["cookie"]) == (200, f"a=1; {cookie}")
        assert attributes == "Path=/; HttpOnly; SameSite=Lax" and "no-store" in headers["cache-control"]
        owners.add(first["node"])
        for other in nodes:
            _, later, headers = exchange(other.listen, "/page", headers={"cookie": cookie})
            assert (later["node"], headers["set-cookie"]) == (first["node"], None)
    assert len(owners) == 3
    for path, expected in [("/page?room=1", 200), ("/here", 200), ("/page?room=1&room=2", 400)]:
        status, _, headers = exchange(nodes[0].listen, path)
        assert (status, headers["set-cookie"]) == (expected, None)
