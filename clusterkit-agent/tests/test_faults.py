"""No two applications work on one partition at once, and no fencing token falls, whatever fails."""

import http.client
import itertools
import threading
import time
from contextlib import contextmanager, suppress

import pytest
from cluster import LIMIT, PARTITIONS, eventually, recorder, request, send


def violations(cluster):
    """Returns the pairs of records in which a token falls, or two processes work with one token."""
    last, found = {}, []
    for work in sorted(cluster.records("work"), key=lambda it: it["at"]):
        before = last.setdefault(work["partition"], work)
        if work["token"] < before["token"] or (work["token"] == before["token"] and work["pid"] != before["pid"]):
            found.append((before, work))
        last[work["partition"]] = work
    return found


def wait_for_work(cluster, without=None):
    """Waits until every partition is worked on, by other nodes than `without`."""
    since = time.monotonic()

    def partitions():
        return {
            it["partition"] for it in cluster.records("work", since=since) if not without or it["node"] != without.id
        }

    eventually(lambda: len(partitions()) == PARTITIONS)


@contextmanager
def client(cluster):
    """Sends one request after another. Yields the acknowledged responses, and the statuses of the others."""
    responses, failures, stop = [], [], threading.Event()

    def run():
        for number in itertools.takewhile(lambda _: not stop.wait(0.01), itertools.count()):
            with suppress(OSError, http.client.HTTPException):
                status, response = request(cluster.nodes[number % 3].listen, f"/keys/{number % 50}", timeout=0.5)
                (responses if status == 200 else failures).append(response)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield responses, failures
    finally:
        stop.set()
        thread.join()


@pytest.mark.parametrize(
    ("plane", "is_secured", "is_sidecar"),
    [
        ("raft", False, False),
        ("raft", True, True),
        pytest.param("etcd", False, True, marks=pytest.mark.etcd),
        pytest.param("etcd", True, False, marks=pytest.mark.etcd),
    ],
)
def test_owners_never_overlap(cluster, plane, is_secured, is_sidecar):
    cluster.is_sidecar = is_sidecar
    cluster.flags += ["--stateless", "--health-timeout", "1s"]
    if plane == "etcd":
        cluster.start_etcd()
    if is_secured:
        cluster.secure()
    nodes = cluster.start(*map(recorder, ("hooks", "stream", "asgi")), relayed=True)
    # Each kind of application gets other faults in each variant.
    victims = itertools.islice(itertools.cycle(nodes), is_secured + 2 * (plane == "etcd"), None)
    faults = itertools.product(("KILL", "STOP"), (["app"], ["agent"], ["agent", "app"]))
    with client(cluster) as (responses, _):
        for (name, targets), victim in zip([*faults, ("cut", [])], victims, strict=False):
            print(f"=== {name} {targets} of {victim.id}")
            wait_for_work(cluster)
            eventually(lambda victim=victim: cluster.records("work", since=time.monotonic() - 0.2, node=victim.id))
            pids = [victim.app_pid() if it == "app" else victim.agent.pid for it in targets]
            cluster.cut(victim if name == "cut" else None)
            try:
                for pid in pids:
                    send(pid, name)
                if name == "KILL" and targets == ["agent"]:
                    # The next agent must not end the lease under which the application may still work.
                    victim.agent.wait(LIMIT)
                    victim.start()
                    cluster.settle()
                else:
                    wait_for_work(cluster, without=victim)
            finally:
                cluster.cut(None)
                for pid in pids:
                    send(pid, "CONT")
            if name == "KILL" and "app" in targets:
                (victim.sidecar_app if is_sidecar else victim.agent).wait(LIMIT)
            victim.start()
            cluster.settle()
        for node in nodes:
            node.stop()
            wait_for_work(cluster, without=node)
            node.start()
            cluster.settle()
    assert violations(cluster) == []
    assert len({it["token"] for it in responses}) > 8
    assert all(it["was_acquired"] for it in responses)
    for partition in range(PARTITIONS):
        tokens = [it["token"] for it in responses if it["partition"] == partition]
        assert tokens == sorted(tokens)


def test_the_checker_finds_an_application_that_ignores_its_clock(cluster):
    victim, *_ = cluster.start(*map(recorder, ("careless", "hooks", "hooks")))
    wait_for_work(cluster)
    send(victim.agent.pid, "STOP")
    assert eventually(lambda: violations(cluster))


def test_a_rolling_restart_fails_no_request(cluster):
    cluster.flags += ["--stateless"]
    nodes = cluster.start(*map(recorder, ("hooks", "stream", "asgi")))
    with client(cluster) as (responses, failures):
        for node in nodes:
            node.stop()
            node.start()
            cluster.settle()
    # A node that is not running refuses, and a load balancer takes another.
    assert [it for it in failures if it["message"] != "the node has not started yet"] == []
    assert {it["node"] for it in responses} == {it.id for it in nodes}
    assert violations(cluster) == []


def test_requests_bypass_a_broken_link_and_the_status_names_it(cluster):
    nodes = cluster.start(*[recorder("hooks")] * 3, relayed=True)
    leader = nodes[0].admin("/v1/status")[1]["leader"]
    entry, owner, relay = sorted(nodes, key=lambda node: node.id == leader)
    cluster.cut(entry, owner)
    cluster.callback(cluster.cut, None)

    def reaches_owner():
        responses = [request(entry.listen, f"/keys/{key}", timeout=5) for key in owner.keys(1)]
        return any(status == 200 and body["node"] == owner.id for status, body in responses)

    eventually(reaches_owner)
    link = f"{entry.id} cannot reach {owner.id}, and relays through {relay.id}"
    eventually(lambda: link in [notice["text"] for notice in relay.admin("/v1/status")[1]["notices"]])
