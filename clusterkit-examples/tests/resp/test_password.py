"""`PASSWORD`, and what a node does without one."""

import os
import subprocess

import pytest
import redis
from conftest import HOST, TIMEOUT, Raw, eventually, split


def test_only_the_password_admits_a_client_as_on_valkey(servers):
    servers.form(1, PASSWORD="secret")
    port, valkey = servers.ports[0], servers.valkey()
    valkey.call("CONFIG", "SET", "requirepass", "secret")
    for login in [
        *["PING", "FLUSHDB", "CLUSTER NODES", "MULTI", "HELLO 3", "HELLO 3 SETNAME a"],
        *[
            "AUTH secre",
            "AUTH secrets",
            "AUTH other secret",
            "HELLO 3 AUTH default wrong",
            "HELLO 4 AUTH default secret",
        ],
        *["AUTH secret", "AUTH default secret", "AUTH secret; AUTH wrong"],
    ]:
        commands = split(f"INCR k; {login}; INCR k; GET missing")
        found, expected = (Raw(server).pipeline(commands) for server in (port, valkey.socket.getpeername()[1]))
        assert [reply.split()[0] for reply in found] == [reply.split()[0] for reply in expected], login
    for protocol in (2, 3):
        assert redis.RedisCluster(HOST, port, password="secret", protocol=protocol).get("k") == b"3"
    large = ["SET", "k", bytes(100_000)]
    assert Raw(port).call(*large).startswith(b"-ERR Protocol error")
    assert Raw(port).pipeline([["AUTH", "secret"], large]) == [b"+OK\r\n"] * 2


@pytest.mark.parametrize("bind, password, warns", [("0.0.0.0", "", True), ("0.0.0.0", "a", False), (HOST, "", False)])
def test_the_status_warns_of_an_open_port_without_a_password(servers, bind, password, warns):
    servers.form(1, BIND=bind, PASSWORD=password)
    Raw(servers.ports[0]).call("PING")
    eventually(lambda: ("set PASSWORD" in str(servers.get(0, "/v1/status"))) == warns)


def test_a_secured_cluster_needs_a_password(servers):
    token = subprocess.check_output([os.environ["CLI"], "token", "generate"], text=True).strip()
    variables = {"NODE_ID": "node", "DATA_DIR": "node", "HTTP_ADDR": f"{HOST}:{servers.cluster_ports[0]}"}
    variables |= {"PORT": str(servers.ports[0]), "TOKEN": token}
    refused = servers.spawn([os.environ["RESP"]], env=variables, stderr=subprocess.PIPE)
    assert b"set PASSWORD" in refused.communicate(timeout=TIMEOUT)[1] and refused.returncode == 1
    servers.spawn([os.environ["RESP"]], env=variables | {"PASSWORD": "secret"})
    raw = eventually(lambda: Raw(servers.ports[0]))
    assert raw.call("GET", "k").startswith(b"-NOAUTH")
    eventually(lambda: raw.pipeline(split("AUTH secret; SET k v")) == [b"+OK\r\n"] * 2)
