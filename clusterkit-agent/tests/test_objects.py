"""`--state`: the local API, the Python helper, and exact counters and alarms through faults."""

import itertools
import os
import subprocess
import sys
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from cluster import API_TOKEN, CLI, LIMIT, PARTITIONS, Cluster, Node, eventually, exchange, recorder, request, send

HERE = Path(__file__).parent
ASGI = [sys.executable, HERE / "counters.py", "asgi"]
WSGI = [
    "sh",
    "-c",
    'exec "$0" -m gunicorn -w 2 --threads 4 -b 127.0.0.1:$PORT --chdir "$1" counters:flask_app',
    sys.executable,
    HERE,
]


def start(cluster, *commands):
    cluster.flags += ["--state"]
    return cluster.start(*commands)


def state(node, path, method="GET", body=None, **headers):
    headers = {name.replace("_", "-"): value for name, value in headers.items()}
    return exchange(
        node.api_port, f"/v1/state{path}", method, body, {"authorization": f"Bearer {API_TOKEN}", **headers}
    )


def cli(node, *arguments):
    token = ["--token-file", node.directory / "operator"] if "TOKEN" in node.environment else []
    command = [CLI, "--connect", f"127.0.0.1:{node.port}", *token, *arguments]
    return subprocess.check_output(command, text=True, timeout=2 * LIMIT)


def count(nodes, target, request_id):
    """Tries one node after the other until the request succeeds."""
    turns = itertools.cycle(nodes)

    def attempt():
        status, body = request(next(turns).listen, f"/count/{target}", "POST", None, {"idempotency-key": request_id}, 5)
        return status == 200 and body

    return eventually(attempt)


def test_the_local_api_serves_every_object_from_every_node(cluster):
    first, second, third = nodes = start(cluster, *[recorder("stream")] * 3)
    assert state(first, "/a%2Fb")[0] == 404
    status, _, created = state(first, "/a%2Fb", "PUT", b"\xff", if_none_match="*", x_clusterkit_alarm="+3600000")
    tag = created["etag"]
    assert (status, state(second, "/a/b")[0]) == (204, 404)
    for node in nodes:
        status, value, headers = state(node, "/a%2Fb")
        assert (status, value, headers["etag"]) == (200, b"\xff", tag)
        assert int(headers["x-clusterkit-alarm"]) / 1000 > time.time() + 3000
        assert state(node, "/a%2Fb", if_none_match=tag)[0] == 304
        assert state(node, "/a%2Fb", "PUT", "1", if_none_match="*")[0] == 412
        assert state(node, "/a%2Fb", "DELETE", if_match='"1.999"')[0] == 412

    repeated = {"if_match": f'"1.999", {tag}', "idempotency_key": "x"}
    attempts = [state(node, "/a%2Fb", "PUT", node.id, x_clusterkit_computed="1", **repeated) for node in nodes]
    assert [state(third, "/a%2Fb", "PUT", body, **repeated)[0] for body in ("node-1", "other")] == [204, 422]
    assert [(status, headers["x-clusterkit-replay"]) for status, _, headers in attempts] == [
        (204, None),
        (204, "1"),
        (204, "1"),
    ]
    assert (state(third, "/a%2Fb")[1], state(third, "/a%2Fb", idempotency_key="x")[1]) == (b"node-1", b"\xff")
    assert (state(second, "/a%2Fb", "DELETE", if_match="*")[0], state(first, "/a%2Fb")[0]) == (204, 404)

    assert [state(node, "/large", "PUT", b"\xff" * 2**20)[0] for node in nodes] == [204] * 3
    for (status, problem, _), expected, words in [
        (state(first, "/large", "PUT", bytes(2**20 + 1)), 413, "1048577 bytes"),
        (state(first, "/" + "k" * 513), 400, "512 bytes"),
        (state(first, "/k%00"), 400, "NUL"),
        (state(first, "/k", "PUT", if_match="old"), 400, "if-match"),
        (state(first, "/k", "PUT", x_clusterkit_alarm=int(time.time())), 400, "milliseconds"),
        (state(first, "?limit=1001"), 400, "1 to 1000"),
        (state(first, "?cursor=x"), 400, "cursor"),
    ]:
        assert status == expected and words in problem["message"]

    objects, listed, cursor = [(f"p{number}", name) for number in range(15) for name in ("", "x/y")], [], ""
    assert {state(first, f"/{key}/{name}", "PUT", "")[0] for key, name in objects} == {204}
    while cursor is not None:
        page = state(second, f"?prefix=p&limit=7&cursor={cursor}")[1]
        assert len(page["objects"]) <= 7
        listed, cursor = listed + [(found["key"], found["name"]) for found in page["objects"]], page["cursor"]
    assert sorted(listed) == sorted(objects)

    # More waiters than a node has connections to another one, in both directions.
    def increment(number):
        node, key = [(first, keys[1]), (second, keys[0])][number % 2]
        _, value, headers = state(node, f"/{key}", x_clusterkit_lock=number)
        return state(node, f"/{key}", "PUT", str(value + 1), x_clusterkit_lock=number, if_match=headers["etag"])[0]

    keys = first.keys() + second.keys()
    assert {state(third, f"/{key}", "PUT", "0")[0] for key in keys} == {204}
    with ThreadPoolExecutor(300) as pool:
        assert set(pool.map(increment, range(300))) == {204}


def test_a_block_has_its_object_alone_and_stores_all_or_nothing(cluster):
    nodes = start(cluster, ASGI, WSGI, ASGI)
    keys = [node.keys()[0] for node in nodes]
    with ThreadPoolExecutor(30) as pool:
        responses = pool.map(lambda key: request(nodes[0].listen, f"/count/{key}?of=shared", "POST"), keys * 30)
        assert sorted(body["count"] for _, body in responses) == list(range(1, 91))
    for key in keys[:2]:
        assert request(nodes[0].listen, f"/count/{key}?fail=1&alarm=0", "POST")[0] == 500
        assert state(nodes[0], f"/{key}")[0] == 404
        assert [count(nodes, f"{key}?times=2", request_id)["count"] for request_id in "aba"] == [2, 4, 2]
        assert count(nodes, f"{key}?alarm=0.2", "a")["count"] == 5
        eventually(lambda key=key: "late" in state(nodes[2], f"/{key}")[1])
        assert state(nodes[2], f"/{key}")[2]["x-clusterkit-alarm"] is None
        assert key in request(nodes[0].listen, f"/keys/{key}")[1]

    # A handover waits for a handler and for the hook `release`, and both still store.
    owner, key = nodes[2], keys[2]
    Path(f"{cluster.record}.save-{owner.api(f'/v1/locate?key={key}')[1]['partition']}").write_text(key)
    with ThreadPoolExecutor() as pool:
        slow = pool.submit(request, owner.listen, f"/count/{key}?sleep=2", "POST")
        eventually(lambda: cluster.records("sleeps"))
        cli(owner, "handover", owner.id)
        assert slow.result() == (200, {"count": 1})
    eventually(lambda: state(nodes[0], f"/{key}/released")[1] == {"count": 1})


def test_python_acknowledges_exactly_what_it_has_stored(cluster):
    cluster.flags += ["--response-timeout", "5s"]
    (node,) = start(cluster, ASGI)

    def post(path, **headers):
        return request(node.listen, path, "POST", None, headers)

    assert [post(f"/assign/a/{value}")[0] for value in ("empty", "large", "number")] == [200, 500, 500]
    assert state(node, "/a")[:2] == (200, {})
    tag = state(node, "/a", "PUT", '{ "a" : 1 }')[2]["etag"]
    assert (post("/assign/a/same")[0], state(node, "/a")[2]["etag"]) == (200, tag)

    # The first attempt ends between its two writes.
    retried = {"idempotency-key": "x"}
    assert post("/create-and-count/b", baggage="fail", **retried)[0] == 500
    for _ in range(2):
        assert post("/create-and-count/b", **retried) == state(node, "/b")[:2] == (200, {"count": 11})

    # A first attempt that has changed nothing counts too.
    state(node, "/c", "PUT", "{}")
    assert post("/assign/c/empty", **retried)[0] == post("/count/c")[0] == post("/assign/c/empty", **retried)[0] == 200
    assert state(node, "/c")[1] == {"count": 1}

    # A hook that has timed out gives its object back.
    post("/count/hangs?alarm=0")
    eventually(lambda: cluster.records("hangs"))
    assert count([node], "hangs?alarm=3600", "x")["count"] == 2


def test_alarms_that_fail_or_hang_delay_no_other_and_are_repeated(cluster):
    cluster.variables["CLUSTERKIT_PARTITIONS"] = "1"
    cluster.flags += ["--response-timeout", "1h", "--alarms-at-once", "64"]
    (node,) = nodes = start(cluster, ASGI)
    for key in ["fails", *map("hangs{}".format, range(40)), "works"]:
        count(nodes, f"{key}?alarm=0", "x")
    eventually(lambda: "late" in state(node, "/works")[1] and len(cluster.records("hangs")) >= 40)
    eventually(lambda: state(node, "?prefix=fails")[1]["objects"][0]["failures"] >= 2)
    eventually(lambda: "the hook `alarm` has failed" in str(node.admin("/v1/status")))
    Path(f"{cluster.record}.mended").touch()
    eventually(lambda: "late" in state(node, "/fails")[1])


def test_an_agent_without_the_flag_holds_no_objects(cluster):
    (node,) = cluster.start(recorder("hooks"))
    assert state(node, "/k", "PUT", "1")[0] == 400
    cli(node, "data", "delete", "clusterkit:agent")
    node.stop()
    cluster.flags += ["--state"]
    node.start()
    eventually(lambda: state(node, "/k", "PUT", "1")[0] == 204)
    assert "'min_in_sync': 2" in str(node.admin("/v1/config"))

    def refusal(node):
        arguments = [argument for argument in node.arguments() if argument != "--state"]
        ended = subprocess.run(arguments, env=node.environment, capture_output=True, text=True, timeout=LIMIT)
        return ended.returncode == 1 and ended.stderr

    stranger = Node(cluster, 2, recorder("stream"))
    stranger.environment["JOIN_ADDR"] = f"127.0.0.1:{node.port}"
    assert "--state is missing: this cluster" in refusal(stranger)
    assert len(node.admin("/v1/nodes")[1]["nodes"]) == 1
    # The record has `--state` among its keys.
    assert node.api("/v1/data/clusterkit:agent")[1]["keys"] != ["segment:1"]
    node.stop()
    assert "--state is missing: the data directory" in refusal(node)
    node.start()
    eventually(lambda: state(node, "/k")[1] == 1)


@pytest.mark.parametrize("kind", ["secured", pytest.param("etcd", marks=pytest.mark.etcd)])
def test_counters_and_alarms_are_exact_through_faults_and_a_restore(cluster, kind):
    if kind == "secured":
        cluster.secure()
    else:
        cluster.start_etcd()
    cluster.flags += ["--health-timeout", "2s"]
    first, second, third = nodes = start(cluster, ASGI, ASGI, ASGI)
    counted, stop, numbers = {}, threading.Event(), itertools.count()

    def write(offset):
        while not stop.wait(0.1):
            number, order = next(numbers), nodes[offset:] + nodes[:offset]
            count(order, f"timer{number}?alarm={number % 4}", "x")
            counted[number] = count(order, f"timer{number}?of=counter{number % 5}", "x")["count"]

    def progress():
        goal = len(counted) + 10
        eventually(lambda: len(counted) >= goal)

    def has_no_primaries(node):
        return first.admin(f"/v1/nodes/{node.id}")[1]["primaries"] == 0

    def inject_faults():
        # Applications fail, and their agents keep all replicas in sync.
        hung = [node.app_pid() for node in (second, third)]
        for pid in hung:
            send(pid, "STOP")
        eventually(lambda: has_no_primaries(second) and has_no_primaries(third))
        progress()
        assert {len(first.api(f"/v1/partitions/{partition}")[1]["in_sync"]) for partition in range(PARTITIONS)} == {3}
        for pid, signal in [(hung[0], "CONT"), (hung[1], "KILL"), (first.app_pid(), "KILL")]:
            send(pid, signal)
        progress()
        cluster.settle()
        assert [node.agent.poll() for node in nodes] == [None] * 3

        for signal in ("STOP", "KILL"):
            send(second.agent.pid, signal)
            eventually(lambda: has_no_primaries(second))
            progress()
            send(second.agent.pid, "CONT")
            second.start()
            cluster.settle()
        for node in nodes:
            assert node.stop() == 0
            node.start()
            cluster.settle()
        for node in nodes:
            node.agent.kill()
        for node in nodes:
            node.agent.wait()
            node.start()
        progress()
        cluster.settle()

    with ThreadPoolExecutor() as pool:
        writers = pool.map(write, range(3))
        try:
            progress()
            inject_faults()
        finally:
            stop.set()
    list(writers)

    def check(node):
        eventually(lambda: not any(found["alarm"] for found in state(node, "?prefix=timer")[1]["objects"]))
        for number in counted:
            timer = state(node, f"/timer{number}")[1]
            assert (timer["count"], len(timer["late"])) == (1, 1) and timer["late"][0] >= 0
        for counter in range(5):
            responses = sorted(value for number, value in counted.items() if number % 5 == counter)
            assert responses == list(range(1, state(node, f"/counter{counter}")[1]["count"] + 1))

    check(first)
    count(nodes, "fails?alarm=0", "before the backup")
    assert f"the replicas of all {PARTITIONS} partitions are equal" in cli(first, "verify")
    cli(first, "backup", cluster.directory / "backup")
    cluster.close()

    os.mkdir(directory := cluster.directory / "restored")
    with Cluster(directory) as restored:
        restored.variables = cluster.variables | {"CLUSTERKIT_PARTITIONS": str(2 * PARTITIONS)}
        Path(f"{restored.record}.mended").touch()
        nodes = start(restored, ASGI, ASGI)
        cli(nodes[0], "restore", cluster.directory / "backup")
        check(nodes[1])
        eventually(lambda: "late" in state(nodes[0], "/fails")[1])
        assert count(nodes, "fails?alarm=0", "before the backup")["count"] == 1


def test_conditions_follow_rfc_9110(cluster):
    (node,) = start(cluster, recorder("stream"))
    for method, headers, expected in [
        ("PUT", {"if_match": "W/TAG"}, 412),
        ("GET", {"if_match": "W/TAG"}, 412),
        ("DELETE", {"if_match": '"other"'}, 412),
        ("PUT", {"if_match": '"a,b", W/"c",, TAG,'}, 204),
        ("PUT", {"if_none_match": '"other", W/TAG'}, 412),
        ("GET", {"if_none_match": '"other"'}, 200),
        ("GET", {"if_none_match": "W/TAG"}, 304),
        ("PUT", {"if_none_match": '"open'}, 400),
        ("PUT", {"content_range": "bytes 0-0/5"}, 400),
    ]:
        tag = state(node, "/a", "PUT", "whole")[2]["etag"]
        sent = {name: value.replace("TAG", tag) for name, value in headers.items()}
        assert state(node, "/a", method, "x" if method == "PUT" else None, **sent)[0] == expected, sent
        assert state(node, "/a")[1] == (b"x" if expected == 204 else b"whole")


def test_an_id_with_another_method_or_body_is_refused(cluster):
    (node,) = start(cluster, recorder("stream"))

    def send(method, body, request_id, **headers):
        return state(node, "/a", method, body, idempotency_key=request_id, **headers)[0]

    assert [send("PUT", body, "put") for body in ("book", "book", "lamp", "")] == [204, 204, 422, 422]
    assert [send("DELETE", None, "put"), send("DELETE", None, "put", if_none_match="*")] == [422, 422]
    assert state(node, "/a")[1] == b"book"
    assert [send("DELETE", None, "delete"), send("DELETE", None, "delete"), send("PUT", "", "delete")] == [
        204,
        204,
        422,
    ]
    assert state(node, "/a")[0] == 404
