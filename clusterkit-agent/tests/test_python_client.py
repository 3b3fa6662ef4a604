"""The Python clients reach an application as the manual says, with the defaults of the agent, which has gRPC off."""

import asyncio
import json

import pytest
from cluster import LIMIT, eventually, recorder
from clusterkit.aio import AsyncClient

from clusterkit import Client


@pytest.mark.parametrize("is_secured", [False, True])
def test_both_clients_reach_the_service_app(cluster, is_secured):
    if is_secured:
        cluster.secure()
    (node,) = cluster.start(recorder("hooks"))
    seed, options = f"127.0.0.1:{node.port}", {"deadline": LIMIT, "wait_for_seeds": LIMIT}
    if is_secured:
        eventually((node.directory / "ca.pem").exists)
        options |= {"token": (node.directory / "operator").read_text(), "ca_file": node.directory / "ca.pem"}

    async def send_async():
        async with await AsyncClient.connect(seed, **options) as client:
            return await client.request("ann", "POST", "/carts/ann?a=1", body=b"apple", service="app")

    with Client(seed, **options) as client:
        plain = client.request("ann", "POST", "/carts/ann?a=1", body=b"apple", service="app")
        expected = {"path": "/carts/ann?a=1", "body": "apple", "partition": client.locate("ann").partition}
    for response in (plain, asyncio.run(send_async())):
        assert expected.items() <= json.loads(response.body).items()
