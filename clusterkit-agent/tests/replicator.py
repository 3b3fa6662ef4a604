"""The carts of the examples without `--state`: in memory, and replicated by hooks.

The owner of a cart sends each change to the other nodes of its partition. A node that is new to the partition copies
it from the owner. No change is acknowledged while fewer than `min_in_sync` replicas are in sync.
`docs/guides/agent/agent-api.md` describes the hooks.
"""

import asyncio
import os
from collections import defaultdict
from typing import Annotated

import uvicorn
from clusterkit.agent import Agent, Copy
from fastapi import FastAPI, Header, HTTPException
from pydantic import BaseModel

from clusterkit import CallError

Partition = Annotated[int, Header(alias="x-clusterkit-partition")]
Token = Annotated[int, Header(alias="x-clusterkit-fencing-token")]

PAGE_CARTS = 1000
REPLICATION_ATTEMPTS = 20


class Cart(BaseModel):
    # The fencing token comes first, so a late write of an earlier owner replaces nothing.
    version: tuple[int, int] = (0, 0)
    items: list[str] = []


partitions: defaultdict[int, dict[str, Cart]] = defaultdict(dict)
agent = Agent()
app = FastAPI()
app.add_middleware(agent.wrap)


@app.get("/carts/{user}")
async def read(user: str, partition: Partition) -> list[str]:
    return partitions[partition].get(user, Cart()).items


@app.post("/carts/{user}/{item}")
async def add(user: str, item: str, partition: Partition, token: Token) -> list[str]:
    placement = await agent.placement(partition)
    if len(placement.in_sync) < placement.min_in_sync:
        # Nothing is stored yet, so the client may retry.
        message = f"in_sync has {len(placement.in_sync)} replicas, must have {placement.min_in_sync}"
        raise HTTPException(503, message, headers={"x-clusterkit-no-effect": "1"})
    before = partitions[partition].get(user, Cart())
    cart = Cart(version=(token, before.version[1] + 1), items=[*before.items, item])
    await merge(partition, {user: cart})
    await replicate(partition, {user: cart.model_dump()})
    return cart.items


async def replicate(partition: int, carts: object) -> None:
    """Returns when every node of the write set has `carts`. A node that is down leaves the set."""
    for _ in range(REPLICATION_ATTEMPTS):
        # Only after storing the write: a node that is not in the set yet gets it with its copy.
        placement = await agent.placement(partition)
        others = [node for node in placement.write_set if node != placement.node]
        try:
            await asyncio.gather(*(agent.to_node(node, f"merge/{partition}", carts, timeout=2) for node in others))
        except CallError:
            await asyncio.sleep(0.2)
            continue
        # The write set may have shrunk to this node alone.
        if len(placement.in_sync) >= placement.min_in_sync:
            return
        break
    # The write is stored here, so its outcome is unknown.
    raise HTTPException(504, "the item may not be on enough replicas")


@app.post("/clusterkit/peer/merge/{partition}")
async def merge(partition: int, carts: dict[str, Cart]) -> None:
    known = partitions[partition]
    known.update({user: cart for user, cart in carts.items() if cart.version > known.get(user, Cart()).version})


@app.post("/clusterkit/peer/page")
async def page(after: dict[str, str], partition: Partition) -> dict[str, Cart]:
    users = sorted(user for user in partitions[partition] if user > after["user"])
    return {user: partitions[partition][user] for user in users[:PAGE_CARTS]}


@agent.on_copy
async def copy(copy: Copy) -> None:
    last = ""
    while carts := await agent.to_primary(copy.partition, "page", {"user": last}):
        await merge(copy.partition, {user: Cart(**cart) for user, cart in carts.items()})
        last = max(carts)


@agent.on_delete
async def delete(partition: int) -> None:
    partitions.pop(partition, None)


if __name__ == "__main__":
    uvicorn.run(app, port=int(os.environ["PORT"]), log_level="warning")
