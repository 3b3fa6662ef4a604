"""The agent in front of an unchanged application: what passes, what does not, and who has to wait."""

import http.client
import json
import os
import random
import resource
import socket
import sys
import time
from collections import defaultdict
from contextlib import closing
from pathlib import Path
from urllib.parse import quote

import grpc
import pytest
from cluster import LIMIT, PARTITIONS, STATELESS, Node, eventually, recorder, request

MIRROR = [sys.executable, str(Path(__file__).with_name("mirror.py"))]

REQUEST_HEADERS = [
    [("accept", "a/b"), ("accept", "c/d")],
    [("cookie", "a=1; b=" + "x" * 20_000)],
    [("Authorization", "Bearer its own"), ("connection", "authorization")],
    [("x-name", "Zoë"), ("x_empty", "")],
    [("connection", "x-hop"), ("x-hop", "1")],
    [("keep-alive", "timeout=5"), ("proxy-connection", "keep-alive")],
    [("connection", "Upgrade, HTTP2-Settings"), ("upgrade", "h2c"), ("http2-settings", "AAMAAABk")],
    [("upgrade", "websocket, H2C")],
    [("te", "trailers")],
    [("expect", "100-continue")],
    [("x-clusterkit-forwarded", "node-2"), ("x-clusterkit-from", "9"), ("x-clusterkit-hook", "delete")],
    [("x.clusterkit.partition", "99"), ("x_forwarded_for", "10.0.0.9")],
]
RESPONSE_HEADERS = [
    [("set-cookie", "a=1"), ("set-cookie", "b=2")],
    [("content-type", "text/event-stream"), ("location", "/elsewhere")],
    [("connection", "x-hop"), ("x-hop", "1"), ("keep-alive", "timeout=5")],
    [("x-clusterkit-instance", "the same")],
    [("x-clusterkit-unseen", "1"), ("x-clusterkit-no-effect", "1"), ("x-clusterkit-owner", "127.0.0.1:1")],
    [("x-clusterkit-parked", "1")],
]
HOP_BY_HOP = {"connection", "x-hop", "keep-alive", "proxy-connection", "upgrade", "http2-settings", "te"}
ADDED = {"forwarded", "x-forwarded-for", "x-clusterkit-partition", "x-clusterkit-fencing-token"}


def target(key, **plan):
    return f"/keys/{key}?plan={quote(json.dumps(plan))}"


def begin(cluster, port, path, method="GET", headers=None):
    connection = cluster.enter_context(closing(http.client.HTTPConnection("127.0.0.1", port, LIMIT)))
    connection.request(method, path, headers=headers or {})
    return connection


def by_name(headers):
    grouped = defaultdict(list)
    for name, value in headers:
        grouped[name.lower()].append(value)
    return dict(grouped)


def end_to_end(headers):
    dropped = {*HOP_BY_HOP, "x_forwarded_for"}
    return {name: values for name, values in headers.items() if name not in dropped and "clusterkit" not in name}


def generate(rng, key):
    def some(groups):
        return [header for group in groups if rng.random() < 0.25 for header in group]

    method = rng.choice(["GET", "GET", "HEAD", "POST", "POST", "PUT", "DELETE", "OPTIONS", "PROPFIND"])
    plan = dict(status=rng.choice([200, 200, 201, 307, 404, 429, 500, 503]), headers=some(RESPONSE_HEADERS))
    plan |= dict(size=rng.choice([0, 1, 261, 263, 2000]), chunked=rng.random() < 0.3)
    path = target(key + rng.choice(["", "/", "/a%2Fb", "/a;b=c", "//%C3%A4"]), **plan) + rng.choice(["", "&a=+%20&a"])
    headers, body = [("host", "shop"), *some(REQUEST_HEADERS)], rng.randbytes(rng.choice([0, 0, 9, 17_000, 200_000]))
    if body and rng.random() < 0.4:
        return method, path, [*headers, ("transfer-encoding", "chunked")], b"%x\r\n%s\r\n0\r\n\r\n" % (len(body), body)
    return method, path, headers + [("content-length", str(len(body)))] * bool(body or method == "POST"), body


def exchange(cluster, port, method, path, headers, body):
    """Returns what the application and the client have seen."""
    since = time.monotonic()
    with closing(http.client.HTTPConnection("127.0.0.1", port, LIMIT)) as connection:
        connection.putrequest(method, path, skip_host=True, skip_accept_encoding=True)
        for header in headers:
            connection.putheader(*header)
        connection.endheaders(body)
        response = connection.getresponse()
        received = {"status": response.status, "headers": by_name(response.getheaders()), "body": response.read()}
    # A proxy adds a date, and chooses the framing of a stream itself.
    for name in ("date", "transfer-encoding"):
        received["headers"].pop(name, None)
    (seen,) = cluster.records("request", since=since)
    return {**seen, "at": None, "headers": by_name(seen["headers"])}, received


@pytest.mark.parametrize("is_secured", [False, True])
def test_generated_requests_have_the_same_result_directly_and_through_every_node(cluster, is_secured):
    cluster.flags = STATELESS
    if is_secured:
        cluster.secure()
    owner, other = cluster.start(MIRROR, MIRROR)
    (key,) = owner.keys()
    for seed in range(int(os.environ.get("SEEDS", "200"))):
        generated = generate(random.Random(seed), key)
        direct, near, far = (
            exchange(cluster, port, *generated) for port in (owner.upstream, owner.listen, other.listen)
        )
        assert near == far, f"seed {seed}"
        seen, received = near
        for name in ADDED:
            assert len(seen["headers"].pop(name)) == 1, f"seed {seed}"
        if received["status"] in (429, 503):
            assert received["headers"].pop("x-clusterkit-no-effect") == ["0"], f"seed {seed}"
        assert list(near) == [{**side, "headers": end_to_end(side["headers"])} for side in direct], f"seed {seed}"


def test_limits_promises_and_preflights_are_the_same_through_every_node(cluster):
    cluster.flags = ["--stateless", "--key", "header:x-id", "--response-timeout", "2s"]
    nodes = cluster.start(MIRROR, MIRROR)
    key = {"x-id": nodes[0].keys()[0]}
    for node in nodes:
        status, problem = request(node.listen, target("", hangs="before"), "POST", b"x", key)
        assert (status, "--response-timeout 2s" in problem["message"]) == (504, True)
        assert request(node.listen, target(""), headers={**key, "cookie": "x" * 60_000})[0] == 200
        assert request(node.listen, target(""), headers={**key, "cookie": "x" * 70_000})[0] == 431
        assert request(node.listen, target(""), headers={**key, "connection": "x-id"})[0] == 400
        assert request(node.listen, target(""), "OPTIONS", headers={"access-control-request-method": "PUT"})[0] == 200
        promise = target("", status=503, headers=[("x-clusterkit-no-effect", "1")])
        assert begin(cluster, node.listen, promise, headers=key).getresponse().headers["x-clusterkit-no-effect"] == "1"


def test_the_application_gets_no_token_of_the_cluster_and_cannot_write_its_keys(cluster):
    cluster.secure()
    cluster.flags, cluster.variables["SHOP_TOKEN"] = STATELESS, "its own"
    nodes = cluster.start(MIRROR, MIRROR)
    (key,) = nodes[0].keys()
    environment = cluster.records("start")[0]["environment"]
    assert ("TOKEN" in environment, environment["SHOP_TOKEN"]) == (False, "its own")
    for node in nodes:
        assert node.admin("/app" + target(key))[0] == 200
        headers = by_name(cluster.records("request")[-1]["headers"])
        assert (headers.get("authorization"), headers["x-forwarded-for"]) == (None, ["127.0.0.1"])
    for method in ("PUT", "DELETE"):
        assert nodes[0].api("/v1/data/clusterkit%3Aagent", method)[0] == 403


def test_a_hook_that_is_not_found_is_a_failure(cluster):
    (node,) = cluster.add(MIRROR)
    node.start()
    eventually(lambda: "the hook `release` keeps failing" in str(node.admin("/v1/status")))
    assert request(node.listen, target("a"))[0] == 503


def test_pages_of_other_sites_and_other_host_names_are_refused(cluster):
    cluster.flags = STATELESS
    nodes = cluster.start(MIRROR, MIRROR)
    path = target(*nodes[0].keys())
    for port, prefix in [(nodes[0].listen, ""), (nodes[1].listen, ""), (nodes[0].port, "/app")]:
        for name, own, foreign in [("origin", "http://shop", "http://other"), ("host", "shop", "other")]:
            statuses = [request(port, prefix + path, headers={name: value})[0] for value in (own, foreign)]
            assert statuses == [200, 403], (port, name)


def test_a_join_ends_only_the_streams_and_polls_of_keys_that_move(cluster):
    cluster.flags, cluster.variables["CLUSTERKIT_PROFILE"] = STATELESS, "wan"
    entry, *_ = nodes = cluster.start(*[MIRROR] * 3)
    owners = {key: node.id for node in nodes for key in node.keys(PARTITIONS)}
    streams = {key: begin(cluster, entry.listen, target(key, chunked=True, hangs="after")) for key in owners}
    responses = [stream.getresponse() for stream in streams.values()]
    assert {response.read(1) for response in responses} == {b"!"}
    polls = {key: begin(cluster, entry.listen, target(key, hangs="before")) for key in owners}
    eventually(lambda: len(cluster.records("request")) == 2 * len(owners))
    cluster.start(MIRROR)
    moved = {key for key, owner in owners.items() if entry.api(f"/v1/locate?key={key}")[1]["primary"]["id"] != owner}
    assert 0 < len(moved) < len(owners)
    for key in moved:
        assert (polls[key].getresponse().status, streams[key].sock.recv(1)) == (504, b"")
    for connection in (kind[key] for key in owners.keys() - moved for kind in (streams, polls)):
        connection.sock.setblocking(False)
        with pytest.raises(BlockingIOError):
            connection.sock.recv(1)


def test_a_client_of_http_1_0_can_tell_a_cut_response_from_a_complete_one(cluster):
    cluster.flags = STATELESS
    owner, _ = cluster.start(MIRROR, MIRROR)

    def download(**plan):
        client = cluster.enter_context(socket.create_connection(("127.0.0.1", owner.listen), LIMIT))
        client.sendall(f"GET {target(*owner.keys(), chunked=True, **plan)} HTTP/1.0\r\n\r\n".encode())
        response = cluster.enter_context(client.makefile("rb"))
        assert response.readline() == b"HTTP/1.0 200 OK\r\n"
        return response

    assert download(size=40_000).read().endswith(bytes(range(250)) * 40_000 + b"!")
    endless = download(hangs="after")
    owner.admin(f"/v1/nodes/{owner.id}/handover", "POST")
    with pytest.raises(ConnectionResetError):
        endless.read()


def test_an_agent_that_starts_raises_its_file_limit_and_keeps_an_event_source_alive(cluster):
    node = Node(cluster, 1, ["sleep", "600"])
    agent = cluster.spawn(["sh", "-c", 'ulimit -Sn 256; exec "$@"', "sh", *node.arguments()], node.environment)
    eventually(lambda: request(node.listen, "/keys/a")[0] == 503)
    soft, hard = resource.prlimit(agent.pid, resource.RLIMIT_NOFILE)
    assert soft == min(hard, 65_536)
    browser = {"accept": "text/event-stream", "cache-control": "no-cache", "origin": "http://shop"}
    response = begin(cluster, node.listen, "/keys/a", headers=browser).getresponse()
    assert (response.status, response.headers["content-type"]) == (200, "text/event-stream")
    assert (response.headers["access-control-allow-origin"], response.read()[:1]) == ("http://shop", b":")


def test_paused_grpc_readers_delay_no_other_call(cluster):
    cluster.flags = ["--stateless", "--key", "header:room"]
    (node,) = cluster.start(recorder("grpc"))
    options = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1), ("grpc.http2.bdp_probe", 0)]
    sent = []

    def call(messages):
        channel = cluster.enter_context(grpc.insecure_channel(f"127.0.0.1:{node.listen}", options))
        return channel.stream_stream("/test.Echo/Echo")(messages, metadata=[("room", "a")], timeout=LIMIT)

    def flood():
        while True:
            sent.append(None)
            yield bytes(1 << 16)

    def calls_succeed_beside_full_buffers():
        before = len(sent)
        for _ in range(10):
            assert list(call(iter([b"a"]))) == [b"node-1 a"]
        return len(sent) == before > 6 * 32

    paused = [call(flood()) for _ in range(6)]
    eventually(calls_succeed_beside_full_buffers)
    assert all(reader.is_active() for reader in paused)
