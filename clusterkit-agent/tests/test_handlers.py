"""Objects under handlers that are slow, stuck or abandoned, through planned stops, and in the hands of an operator."""

import json
import re
import socket
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from pathlib import Path

import pytest
from cluster import LIMIT, Cluster, eventually, recorder, request, send
from test_objects import HERE, cli, start, state

FASTAPI = [sys.executable, HERE / "handlers.py", "asgi"]
GUNICORN = 'exec "$0" -m gunicorn -w 2 --threads 2 -b 127.0.0.1:$PORT --chdir "$1" handlers:application'
DJANGO = ["sh", "-c", GUNICORN, sys.executable, HERE]


def flag(cluster, name):
    Path(f"{cluster.record}.{name}").touch()


def set_alarm(node, key):
    eventually(lambda: state(node, f"/{key}", "PUT", "{}", x_clusterkit_alarm="+0")[0] == 204)


def warns(node, text):
    return text in str(node.admin("/v1/status"))


def gauge(nodes, series):
    pattern = f"^clusterkit_{re.escape(series)} (.*)"
    return sum(int(re.search(pattern, node.admin("/metrics")[1].decode(), re.MULTILINE)[1]) for node in nodes)


def failing(node):
    return json.loads(cli(node, "--format", "json", "objects", "list", "--failing"))["objects"]


@pytest.mark.parametrize("key", ["blocks", "crashes"])
def test_an_alarm_that_brings_the_application_down_is_parked(cluster, key):
    cluster.flags += ["--health-timeout", "1s"]
    (node,) = nodes = start(cluster, FASTAPI)
    set_alarm(node, "innocent")
    eventually(lambda: cluster.records("begins"))
    set_alarm(node, key)
    eventually(lambda: cluster.records("begins", key=key))
    flag(cluster, "go")
    eventually(lambda: warns(node, "alarms are parked") and state(node, "/innocent")[1] == {"count": 1})
    eventually(lambda: request(node.listen, "/work/other?user", "POST")[0] == 200)
    assert [(found["key"], found["parked"]) for found in failing(node)] == [(key, True)]
    assert len(cluster.records("begins", key=key)) == 2
    eventually(lambda: gauge(nodes, 'object_alarms{state="parked"}') == 1)

    flag(cluster, "mended")
    cli(node, "objects", "retry", key)
    eventually(lambda: state(node, f"/{key}")[1] == {"count": 1} and not warns(node, "parked"))


def test_an_application_that_hangs_is_restarted(cluster):
    cluster.flags += ["--health-timeout", "500ms"]
    flag(cluster, "go")
    (node,) = start(cluster, FASTAPI)
    send(node.app_pid(), "STOP")
    eventually(lambda: request(node.listen, "/work/a?user", "POST", timeout=1)[0] == 200)


def test_the_application_of_a_sidecar_exits_if_it_hangs_in_a_hook(cluster):
    cluster.is_sidecar, cluster.flags = True, [*cluster.flags, "--health-timeout", "1s"]
    (node,) = start(cluster, FASTAPI)
    set_alarm(node, "blocks")
    assert eventually(node.sidecar_app.poll) == 1


def test_a_stuck_thread_parks_its_alarm_and_is_replaced(cluster):
    cluster.flags += ["--health-timeout", "500ms", "--response-timeout", "2s"]
    (node,) = start(cluster, [str(word).replace("-w 2", "-w 1") for word in DJANGO])
    flag(cluster, "go")
    set_alarm(node, "blocks")
    eventually(lambda: warns(node, "alarms are parked"))
    set_alarm(node, "other")
    eventually(lambda: state(node, "/other")[1] == {"count": 1})
    assert [found["key"] for found in cluster.records("begins")] == ["blocks", "other"]
    node.api("/v1/renew", "POST", '[{"key":"a","lock":"x","overdue":true}]')
    eventually(lambda: warns(node, "kept an object"))


def test_wsgi_stores_no_half_upload_and_reads_a_repeated_one(cluster):
    (node,) = start(cluster, DJANGO)
    with socket.create_connection(("127.0.0.1", node.upstream), LIMIT) as client:
        client.sendall(b"POST /upload/a HTTP/1.1\r\nhost: shop\r\ncontent-length: 99000000\r\n\r\n" + bytes(20_000_000))
        client.shutdown(socket.SHUT_WR)
        assert client.recv(12) == b"HTTP/1.1 500"
    assert state(node, "/a")[0] == 404
    for _ in range(10):
        headers = {"host": "shop", "idempotency-key": "x"}
        assert request(node.listen, "/upload/a", "POST", bytes(1_500_000), headers) == (200, 1_500_000)


def test_slow_hooks_keep_their_objects_and_leave_threads_for_requests(cluster):
    (node,) = nodes = start(cluster, DJANGO)
    for number in range(10):
        set_alarm(node, f"k{number}")
    first, *_ = eventually(lambda: cluster.records("begins"))
    with ThreadPoolExecutor() as pool:
        waiter = pool.submit(state, node, f"/{first['key']}", x_clusterkit_lock="waiter")
        # Longer than a lock lasts without its renewal.
        eventually(lambda: time.monotonic() > first["at"] + 11 and gauge(nodes, 'object_alarms{state="late"}'))
        assert request(node.listen, "/page/a", headers={"host": "shop"}) == (200, b"a")
        assert len(cluster.records("begins")) <= 2
        flag(cluster, "go")
        assert waiter.result()[1] == {"count": 1}
    eventually(lambda: not any(found["alarm"] for found in state(node, "")[1]["objects"]))
    assert (len(cluster.records("begins")), cluster.records("error")) == (10, [])


def test_a_handover_keeps_locks_and_a_stop_repeats_nothing(cluster):
    stopping, other, _ = start(cluster, FASTAPI, FASTAPI, FASTAPI)
    (hooked, handled, remote), (elsewhere, forwarded) = stopping.keys(3), other.keys(2)
    set_alarm(other, hooked)
    with ThreadPoolExecutor() as pool:

        def post(node, target):
            return pool.submit(request, node.listen, f"/work/{target}", "POST")

        sent = [post(other, f"{handled}?user"), post(other, f"{elsewhere}?user&of={remote}")]
        sent.append(post(stopping, f"{forwarded}?user"))
        eventually(lambda: len(cluster.records("begins")) == 4)
        waiters = [pool.submit(state, other, f"/{key}", x_clusterkit_lock="waiter") for key in (hooked, remote)]
        stopping.agent.terminate()
        cli(other, "handover", stopping.id)
        eventually(lambda: other.admin(f"/v1/nodes/{stopping.id}")[1]["primaries"] == 1)
        flag(cluster, "go")
        assert [call.result()[:2] for call in sent + waiters] == [(200, {"count": 1})] * 5
    stopping.agent.wait()
    assert len(cluster.records("begins")) == 4


def test_a_stop_waits_for_a_handler_and_for_a_request_that_it_has_forwarded(cluster):
    nodes = start(cluster, FASTAPI, FASTAPI, FASTAPI)
    for stopping, entry, owner in (nodes[0], nodes[1], nodes[0]), (nodes[1], nodes[1], nodes[2]):
        cluster.settle()
        (key,), since = eventually(owner.keys), time.monotonic()
        with ThreadPoolExecutor() as pool:
            sent = pool.submit(request, entry.listen, f"/work/{key}?user&of={stopping.id}", "POST")
            (begun,) = eventually(lambda since=since: cluster.records("begins", since=since))
            stopping.agent.terminate()
            # Longer than the stop of a node in Rust, and than three leases.
            eventually(lambda begun=begun: time.monotonic() > begun["at"] + 5)
            flag(cluster, "go")
            assert sent.result() == (200, {"count": 1})
        Path(f"{cluster.record}.go").unlink()
        stopping.agent.wait()
        stopping.start()


def test_a_busy_object_skips_clients_that_have_gone(cluster):
    nodes = start(cluster, FASTAPI, FASTAPI)
    clients = [HTTPConnection("127.0.0.1", node.listen) for node in nodes * 15]
    for client in clients:
        client.request("POST", "/work/hot?user")
    eventually(lambda: len(cluster.records("arrives")) == len(clients))
    for client in clients:
        client.close()
    overloaded_at = time.monotonic() + 1.5
    eventually(lambda: time.monotonic() > overloaded_at)
    flag(cluster, "go")
    assert request(nodes[0].listen, "/work/hot?user", "POST") == (200, {"count": 2})


@pytest.mark.parametrize("command", [FASTAPI, DJANGO], ids=["asgi", "wsgi"])
def test_a_forged_hook_is_refused(cluster, command):
    (node,) = start(cluster, command)
    for token in ({}, {"x-clusterkit-hook-token": "a guess"}):
        headers = {"x-clusterkit-hook": "delete", **token}
        assert request(node.upstream, "/hooks/delete", "POST", '{"partition":1}', headers)[0] == 403
    assert not warns(node, "all addresses")


def test_the_status_shows_a_hook_that_keeps_requests_out(cluster):
    flag(cluster, "refuse-acquired")
    (node,) = cluster.start(recorder("hooks"))
    eventually(lambda: warns(node, "`acquired` keeps failing") and node.admin("/v1/status")[1]["state"] == "degraded")
    Path(f"{cluster.record}.refuse-acquired").unlink()
    eventually(lambda: not warns(node, "keeps failing"))


def test_an_operator_repairs_objects_and_restores_them_without_alarms(cluster):
    cluster.secure()
    flag(cluster, "go")
    first, second = nodes = start(cluster, FASTAPI, FASTAPI)

    def refuses(*arguments):
        with pytest.raises(subprocess.CalledProcessError) as refused:
            cli(first, *arguments)
        return refused.value.returncode

    odd = ["a/b c", "--name", "x"]
    version = cli(first, "objects", "set", *odd, "[1]").split()[-1]
    cli(second, "objects", "set", *odd, "[2]", "--if-version", version)
    assert refuses("objects", "delete", *odd, "--if-version", version) == 4
    assert [refuses("objects", "set", *odd, "{oops"), refuses("objects", "retry", *odd)] == [2, 1]
    assert (cli(first, "objects", "get", *odd), state(first, "/a%2Fb%20c/x")[1]) == ("[2]", [2])
    token = cli(first, "token", "create", "--role", "data").strip()
    headers = {"authorization": f"Bearer {token}"}
    assert request(first.port, "/_clusterkit/objects", headers=headers, is_secured=True)[0] == 403
    assert {request(node.listen, "/_clusterkit/objects?user")[0] for node in nodes} == {404}

    set_alarm(first, "fails")
    eventually(lambda: all(warns(node, "the hook `alarm` has failed") for node in nodes))
    eventually(lambda: (gauge(nodes, "objects"), gauge(nodes, 'object_alarms{state="failing"}')) == (2, 1))
    assert [found["key"] for found in failing(second)] == ["fails"]
    cli(first, "backup", backup := cluster.directory / "backup")
    cli(first, "objects", "cancel", "fails")
    cli(first, "objects", "delete", *odd)
    eventually(lambda: gauge(nodes, "objects") == 1 and not warns(first, "the hook `alarm`"))
    assert refuses("restore", backup, "--pause-alarms") == 1
    assert "alarms" not in cli(first, "pauses")
    cluster.close()

    (directory := cluster.directory / "drill").mkdir()
    with Cluster(directory) as drill:
        (node,) = start(drill, FASTAPI)
        for overwrite in [], ["--overwrite"]:
            cli(node, "restore", backup, "--pause-alarms", *overwrite)
        cli(node, "objects", "retry", "fails")
        set_alarm(node, "new")
        eventually(lambda: warns(node, "are paused") and gauge([node], "objects") == 3)
        assert (drill.records("begins"), "alarms" in cli(node, "pauses")) == ([], True)
        cli(node, "resume", "alarms")
        eventually(lambda: {found["key"] for found in drill.records("begins")} == {"fails", "new"})
