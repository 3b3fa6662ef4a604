"""The objects that each release stored open whole, from its data directories and from its backup."""

import json
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest
from cluster import eventually
from test_objects import cli, state

HERE = Path(__file__).parent
SAMPLES = sorted((HERE / "../../clusterkit-examples/tests/releases").glob("*/objects.tar.xz"))
assert SAMPLES
MIRROR = [sys.executable, HERE / "mirror.py"]


def unpack(cluster, archive, source):
    """Unpacks `source`, configures the nodes, and returns the expected objects."""
    manifest = json.loads(archive.with_name("objects.json").read_text())
    assert manifest.pop("commit") == archive.parent.name
    cluster.flags, objects = manifest.pop("flags"), manifest.pop("objects")
    cluster.variables = {name: str(value) for name, value in manifest.pop("variables").items()}
    assert not manifest, "no check reads these fields"
    tar = ["tar", "-xJf", archive, "--strip-components=1", "--wildcards", f"objects/{source}"]
    subprocess.run(tar, cwd=cluster.directory, check=True)
    return objects


def check(node, objects):
    listed = state(node, "?limit=1000")[1]["objects"]
    assert sorted(quote(f"/{found['key']}/{found['name']}").rstrip("/") for found in listed) == sorted(objects)
    for path, stored in objects.items():
        status, value, headers = state(node, path)
        alarm = headers["x-clusterkit-alarm"]
        assert status == 200, path
        assert {"value": json.dumps(value), "etag": headers["etag"], "alarm": alarm and int(alarm)} == stored, path


def overwrite(first, second, objects):
    for path, stored in objects.items():
        assert [state(node, path, "PUT", "1", if_match=stored["etag"])[0] for node in (first, second)] == [204, 412]


@pytest.mark.parametrize("source", ["node-*", "backup"])
@pytest.mark.parametrize("archive", SAMPLES, ids=lambda archive: archive.parent.name)
def test_the_objects_of_every_release_open_whole(cluster, archive, source):
    objects = unpack(cluster, archive, source)
    first, second, _ = nodes = cluster.start(MIRROR, MIRROR, MIRROR)
    if source == "backup":
        cli(first, "restore", cluster.directory / "backup")
    for node in nodes:
        check(node, objects)
    assert "partitions are equal" in cli(first, "verify")
    overwrite(first, second, objects)


@pytest.mark.parametrize("archive", SAMPLES, ids=lambda archive: archive.parent.name)
def test_the_objects_of_every_release_open_with_one_member_missing(cluster, archive):
    objects = unpack(cluster, archive, "node-*")
    # Only the first two were in sync. After their crash, either would wait for the other until the repair delay ends.
    *present, missing = cluster.add(MIRROR, MIRROR, MIRROR)
    for node in present:
        node.start()
    eventually(lambda: all(node.admin("/v1/status")[1].get("state") == "degraded" for node in present))
    eventually(lambda: all(state(node, "?limit=1000")[0] == 200 for node in present))
    for node in present:
        check(node, objects)
    overwrite(*present, objects)

    missing.start()
    cluster.settle()
    assert [state(missing, path)[:2] for path in objects] == [(200, 1)] * len(objects)
    assert "partitions are equal" in cli(missing, "verify")
