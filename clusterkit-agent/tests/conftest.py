"""The fixture `cluster`, which ends all its processes."""

import pytest
from cluster import Cluster


@pytest.fixture
def cluster(tmp_path):
    with Cluster(tmp_path) as cluster:
        yield cluster
