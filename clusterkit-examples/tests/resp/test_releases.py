"""The records that `resp` of each release stored open whole, from its data directories and from its backup."""

import json
import os
import subprocess
import time
from pathlib import Path

import pytest
import valkey
from conftest import HOST, TIMEOUT

SAMPLES = sorted((Path(__file__).parents[1] / "releases").glob("*/resp.tar.xz"))
assert SAMPLES
NODES = (1, 2, 3)


@pytest.mark.parametrize("source", ["node-*", "backup"])
@pytest.mark.parametrize("archive", SAMPLES, ids=lambda archive: archive.parent.name)
def test_the_records_of_every_release_open_whole(servers, archive, source):
    manifest = json.loads(archive.with_name("resp.json").read_text())
    assert manifest.pop("commit") == archive.parent.name
    records, variables = manifest.pop("records"), manifest.pop("variables")
    assert not manifest, "no check reads these fields"
    unpack = ["tar", "-xJf", archive, "--strip-components=1", "--wildcards", f"resp/{source}"]
    subprocess.run(unpack, cwd=servers.directory, check=True)
    seeds = [f"{HOST}:{servers.cluster_ports[node]}" for node in NODES]
    variables |= {"JOIN_ADDR": ",".join(seeds), "EXPECT": len(NODES)}
    servers.variables = {name: str(value) for name, value in variables.items()}
    servers.start(*NODES)

    def cli(*words):
        return subprocess.check_output([os.environ["CLI"], "--connect", seeds[0], *words], text=True, timeout=TIMEOUT)

    if source == "backup":
        cli("restore", servers.directory / "backup")
    client = valkey.ValkeyCluster(HOST, servers.ports[NODES[0]], decode_responses=True)
    assert {key: client.get(key) for key in records} == records
    for key in records:
        if int(key[-1]) % 2:
            assert time.gmtime(time.time() + client.ttl(key))[:2] == (2031, 12), key
        else:
            assert client.ttl(key) == -1, key
    assert "partitions are equal" in cli("verify")
    for key in records:
        assert client.set(key, "later", xx=True) and client.get(key) == "later"
