"""The objects that each release stored open whole, from its data directories and from its backup."""

import json
import subprocess
import sys
from pathlib import Path
from urllib.parse import quote

import pytest
from test_objects import cli, state

HERE = Path(__file__).parent
SAMPLES = sorted((HERE / "../../clusterkit-examples/tests/releases").glob("*/objects.tar.xz"))
assert SAMPLES


@pytest.mark.parametrize("source", ["node-*", "backup"])
@pytest.mark.parametrize("archive", SAMPLES, ids=lambda archive: archive.parent.name)
def test_the_objects_of_every_release_open_whole(cluster, archive, source):
    manifest = json.loads(archive.with_name("objects.json").read_text())
    assert manifest.pop("commit") == archive.parent.name
    cluster.flags, objects = manifest.pop("flags"), manifest.pop("objects")
    cluster.variables = {name: str(value) for name, value in manifest.pop("variables").items()}
    assert not manifest, "no check reads these fields"
    unpack = ["tar", "-xJf", archive, "--strip-components=1", "--wildcards", f"objects/{source}"]
    subprocess.run(unpack, cwd=cluster.directory, check=True)
    first, second, _ = nodes = cluster.start(*[[sys.executable, HERE / "mirror.py"]] * 3)
    if source == "backup":
        cli(first, "restore", cluster.directory / "backup")

    for node in nodes:
        listed = state(node, "?limit=1000")[1]["objects"]
        assert sorted(quote(f"/{found['key']}/{found['name']}").rstrip("/") for found in listed) == sorted(objects)
        for path, stored in objects.items():
            status, value, headers = state(node, path)
            alarm = headers["x-clusterkit-alarm"]
            assert status == 200, path
            assert {"value": json.dumps(value), "etag": headers["etag"], "alarm": alarm and int(alarm)} == stored, path
    assert "partitions are equal" in cli(first, "verify")
    for path, stored in objects.items():
        assert [state(node, path, "PUT", "1", if_match=stored["etag"])[0] for node in (first, second)] == [204, 412]
