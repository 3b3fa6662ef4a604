"""The examples and the replication by hooks, under `clusterkit dev`: no acknowledged item is lost."""

import itertools
import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest
from cluster import AGENT, CLI, LIMIT, eventually, request, send

EXAMPLES = Path(__file__).parent.parent / "examples"
REPLICATOR = [sys.executable, Path(__file__).with_name("replicator.py")]


@pytest.mark.parametrize(
    ("language", "command", "port"),
    [
        ("python", [sys.executable, "app.py"], 27_000),
        pytest.param("python", REPLICATOR, 27_300, id="hooks"),
        pytest.param("go", ["go", "run", "."], 27_100, marks=pytest.mark.go),
    ],
)
def test_carts_survive_a_join_a_drain_and_a_kill(cluster, language, command, port):
    directory = EXAMPLES / language
    if language == "go":
        # Three first builds at once could exceed the timeout of the start.
        subprocess.run(["go", "build", "-o", os.devnull], cwd=directory, check=True)
    state = [] if command is REPLICATOR else ["--state"]
    agent = [AGENT, *state, "--key", "segment:1", "--hooks", "/clusterkit", "--", *command]
    # With two replicas, the last two nodes get every cart from a copy.
    environment = {**os.environ, "CLUSTERKIT_PARTITIONS": "16", "CLUSTERKIT_REPLICATION_FACTOR": "2"}
    arguments = [CLI, "dev", "--port", str(port), "--keep", cluster.directory, "--", *agent]
    dev = cluster.spawn(arguments, environment, cwd=directory, stdin=subprocess.PIPE, text=True)
    cluster.callback(dev.wait, LIMIT)
    cluster.callback(dev.terminate)

    def tell(line):
        print(line, file=dev.stdin, flush=True)

    def has_settled(condition):
        status, document = request(port + 3, "/v1/nodes")
        nodes = {it["node"]["id"]: it for it in document["nodes"]} if status == 200 else {}
        return condition(nodes) and request(port + 3, "/v1/settled")[0] == 200

    acknowledged, stop = [], threading.Event()

    def write():
        for number in itertools.takewhile(lambda _: not stop.wait(0.005), itertools.count()):
            if request(port + 53, f"/carts/user-{number % 100}/{number}", "POST")[0] == 200:
                acknowledged.append(number)

    eventually(lambda: has_settled(lambda nodes: len(nodes) == 3) and request(port + 53, "/carts/ann") == (200, []))
    writer = threading.Thread(target=write)
    writer.start()
    try:
        eventually(lambda: len(acknowledged) > 100)
        tell("a")
        eventually(lambda: has_settled(lambda nodes: nodes.get("node-4", {}).get("primaries")))
        tell("d 1")
        eventually(
            lambda: has_settled(
                lambda it: "node-1" not in it or it["node-1"]["primaries"] + it["node-1"]["replicas"] == 0
            )
        )
        tell("k 2")
        eventually(lambda: request(port + 3, "/v1/nodes/node-2")[1]["primaries"] == 0)
        before = len(acknowledged)
        eventually(lambda: len(acknowledged) > before + 100)
    finally:
        stop.set()
        writer.join()
    stored = {int(item) for user in range(100) for item in request(port + 54, f"/carts/user-{user}")[1]}
    assert set(acknowledged) <= stored
    if state:
        for item, cart in [("fig", ["fig"]), ("pear", ["fig", "pear"]), ("fig", ["fig"])]:
            assert request(port + 53, f"/carts/ann/{item}", "POST", headers={"idempotency-key": item}) == (200, cart)
        assert request(port + 54, "/carts/ann") == (200, ["fig", "pear"])


def test_replication_by_hooks_acknowledges_no_write_below_min_in_sync(cluster):
    cluster.is_sidecar, cluster.variables["CLUSTERKIT_MIN_IN_SYNC"] = True, "2"
    cluster.flags = ["--key", "segment:1", "--hooks", "/clusterkit", "--health-timeout", "2s"]
    owner, *others = cluster.start(REPLICATOR, REPLICATOR, REPLICATOR)
    (user,) = eventually(owner.keys)

    def add(item):
        return request(owner.listen, f"/carts/{user}/{item}", "POST")[0]

    eventually(lambda: add("apple") == 200)
    for node in others:
        send(node.sidecar_app.pid, "STOP")
    # The replicas leave the write set while this write waits for them.
    assert add("pear") != 200
    eventually(lambda: len(owner.api(f"/v1/locate?key={user}")[1]["in_sync"]) < 2)
    eventually(lambda: add("plum") == 503)
    for node in others:
        send(node.sidecar_app.pid, "CONT")
    eventually(lambda: add("fig") == 200)
    eventually(lambda: set(request(owner.listen, f"/carts/{user}")[1]) - {"pear"} == {"apple", "fig"})
