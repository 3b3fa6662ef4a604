"""Fixtures that start and stop the servers of `fakes`."""

import queue
import socket
from contextlib import ExitStack, closing

import pytest
from fakes import FakeNode, FakeService, connect, topology


@pytest.fixture
def nodes():
    """Three nodes that serve the topology `initial`, and report their watches to one queue."""
    with ExitStack() as stack:
        watches = queue.SimpleQueue()
        nodes = [stack.enter_context(closing(FakeNode(watches))) for _ in range(3)]
        for node in nodes:
            node.topology = topology("initial", *(it.address for it in nodes))
        yield nodes


@pytest.fixture
def service():
    with closing(FakeService()) as service:
        yield service


@pytest.fixture
def dead_address():
    """An address that refuses connections. Its port stays bound, so that no other process gets it."""
    with socket.socket() as bound:
        bound.bind(("127.0.0.1", 0))
        yield f"127.0.0.1:{bound.getsockname()[1]}"


@pytest.fixture
def client(nodes, service, dead_address):
    """A client of `nodes`, which announce `service` as `kv`, and `dead_address` as `dead`."""
    for node in nodes:
        for member in node.topology.nodes:
            member.services.update(kv=service.address, dead=dead_address)
    with connect(nodes[0].address) as client:
        yield client
