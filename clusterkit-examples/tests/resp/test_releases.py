"""The records that `resp` of each release stored open whole, from its data directories and from its backup."""

import json
import os
import subprocess
import time
from functools import partial
from pathlib import Path

import pytest
import valkey
from conftest import HOST, TIMEOUT, Raw, eventually, split

RELEASES = Path(__file__).parents[1] / "releases"
SAMPLES = sorted(RELEASES.glob("*/resp.tar.xz"))
assert SAMPLES
NODES = (1, 2, 3)
# When the records with an odd number expire: five years after the sample was written.
EXPIRY_MONTHS = {"56d6c244": (2031, 12), "6dd951df": (2032, 1), "485d4729": (2032, 1)}


def unpack_sample(servers, archive, source, **overrides):
    """Unpacks `source`, configures the nodes, and returns the expected records."""
    manifest = json.loads(archive.with_name("resp.json").read_text())
    assert manifest.pop("commit") == archive.parent.name
    records, variables = manifest.pop("records"), manifest.pop("variables")
    assert not manifest, "no check reads these fields"
    unpack = ["tar", "-xJf", archive, "--strip-components=1", "--wildcards", f"resp/{source}"]
    subprocess.run(unpack, cwd=servers.directory, check=True)
    seeds = [f"{HOST}:{servers.cluster_ports[node]}" for node in NODES]
    variables |= {"JOIN_ADDR": ",".join(seeds), "EXPECT": len(NODES), **overrides}
    servers.variables = {name: str(value) for name, value in variables.items()}
    return records


@pytest.mark.parametrize("source", ["node-*", "backup"])
@pytest.mark.parametrize("archive", SAMPLES, ids=lambda archive: archive.parent.name)
def test_the_records_of_every_release_open_whole(servers, archive, source):
    records, seed = unpack_sample(servers, archive, source), f"{HOST}:{servers.cluster_ports[NODES[0]]}"
    servers.start(*NODES)

    def cli(*words):
        return subprocess.check_output([os.environ["CLI"], "--connect", seed, *words], text=True, timeout=TIMEOUT)

    if source == "backup":
        cli("restore", servers.directory / "backup")
    client = valkey.ValkeyCluster(HOST, servers.ports[NODES[0]], decode_responses=True)
    assert {key: client.get(key) for key in records} == records
    for key in records:
        if int(key[-1]) % 2:
            assert time.gmtime(time.time() + client.ttl(key))[:2] == EXPIRY_MONTHS[archive.parent.name], key
        else:
            assert client.ttl(key) == -1, key
    assert "partitions are equal" in cli("verify")
    for key in records:
        assert client.set(key, "later", xx=True) and client.get(key) == "later"


@pytest.mark.parametrize("archive", SAMPLES, ids=lambda archive: archive.parent.name)
def test_the_records_of_every_release_open_with_one_member_missing(servers, archive):
    # Only the first two were in sync. After their crash, either would wait for the other until the repair delay ends.
    records, (*present, missing) = unpack_sample(servers, archive, "node-*"), NODES

    def call(nodes, *command):
        """Returns the first reply that is no error, which is that of the key's primary."""
        replies = (Raw(servers.ports[node]).call(*command) for node in nodes)
        return next((reply for reply in replies if not reply.startswith(b"-")), None)

    def read(nodes):
        replies = {key: eventually(partial(call, nodes, "GET", key)) for key in records}
        return {key: reply.decode().split("\r\n")[1] for key, reply in replies.items()}

    servers.launch(*present)
    assert read(present) == records
    for key in records:
        assert eventually(partial(call, present, "SET", key, "later")) == b"+OK\r\n"
    servers.start(missing)
    assert read(NODES) == dict.fromkeys(records, "later")


def test_commands_that_an_older_build_cannot_apply_wait_for_the_version(servers):
    unpack_sample(servers, RELEASES / "56d6c244/resp.tar.xz", "node-*", CLUSTERKIT_HOLD_VERSION="true")
    servers.start(*NODES)

    def primary():
        connections = (Raw(servers.ports[node]) for node in NODES)
        return next((raw for raw in connections if raw.call("EXISTS", "k").startswith(b":")), None)

    raw = eventually(primary)
    for command in split("SETNX k 1; APPEND k 1; SET k 1 GET; GETDEL k; GETEX k; PERSIST k; PTTL k; FLUSHDB"):
        before, refusal, after = raw.pipeline([["SETEX", "k", 999, 5], command, ["DECR", "k"]])
        assert (before, after) == (b"+OK\r\n", b":4\r\n") and b"needs version 1" in refusal, command
    assert raw.pipeline(split("MULTI; INCR k; PERSIST k; EXEC"))[-1].startswith(b"-EXECABORT")
    assert raw.pipeline(split("MULTI; INCR k; EXEC"))[-1] == b"*1\r\n:5\r\n"
    servers.kill(*NODES)
    del servers.variables["CLUSTERKIT_HOLD_VERSION"]
    servers.start(*NODES)
    eventually(lambda: eventually(primary).call("PERSIST", "k") == b":1\r\n")
