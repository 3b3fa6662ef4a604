"""Tests the rules without a cluster, and then on three nodes, one of which is killed. Run it with `pytest`."""

import os
import subprocess
import sys
import time
import uuid
from contextlib import suppress
from pathlib import Path

import httpx
import pytest
from app import TURN_SECONDS, agent, app
from clusterkit.agent.testing import FakeAgent
from fastapi.testclient import TestClient

# Node N has its cluster port at PORT + N, and the application at PORT + 50 + N.
PORT = 27_200
ROOMS = [f"room-{number}" for number in range(20)]

http = httpx.Client(timeout=30, trust_env=False)


def test_the_last_player_wins_if_nobody_follows():
    with FakeAgent(agent) as fake, TestClient(app) as client:
        client.post("/rooms/lobby/moves/ann")
        fake.advance(TURN_SECONDS)
        assert client.get("/rooms/lobby").json()["winner"] == "ann"


def eventually(condition):
    """Returns the first true result of `condition`."""
    deadline = time.monotonic() + 60
    while time.monotonic() < deadline:
        with suppress(httpx.HTTPError):
            if result := condition():
                return result
        time.sleep(0.1)
    pytest.fail("waited for 60 s")


def request(method, path, port=PORT + 51):
    """Sends a request to node 1 until it succeeds. With its id, that is safe."""
    url, headers = f"http://127.0.0.1:{port}{path}", {"Idempotency-Key": str(uuid.uuid4())}
    return eventually(lambda: http.request(method, url, headers=headers).raise_for_status()).json()


@pytest.fixture
def cluster(tmp_path):
    agent = ["clusterkit-agent", "--state", "--key", "segment:1", "--hooks", "/clusterkit"]
    command = ["clusterkit", "dev", "--port", str(PORT), "--keep", tmp_path, "--", *agent]
    application = [sys.executable, Path(__file__).with_name("app.py")]
    path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
    environment = {**os.environ, "PATH": path, "TURN_SECONDS": "15", "CLUSTERKIT_PARTITIONS": "16"}
    with subprocess.Popen([*command, "--", *application], env=environment, stdin=subprocess.PIPE, text=True) as dev:
        try:
            eventually(lambda: request("GET", "/v1/status", PORT + 1)["state"] == "healthy")
            yield dev
        finally:
            dev.terminate()


def test_moves_and_alarms_survive_the_death_of_a_node(cluster):
    for room in ROOMS:
        request("POST", f"/rooms/{room}/moves/ann")

    print("k 2", file=cluster.stdin, flush=True)
    eventually(lambda: request("GET", "/v1/nodes/node-2", PORT + 1)["primaries"] == 0)

    # Half of the rooms keep the alarm that was set before the kill.
    for room in ROOMS[:10]:
        assert request("POST", f"/rooms/{room}/moves/bob") == {"last": "bob", "moves": 2}
    winners = ["bob"] * 10 + ["ann"] * 10
    eventually(lambda: [request("GET", f"/rooms/{room}").get("winner") for room in ROOMS] == winners)
