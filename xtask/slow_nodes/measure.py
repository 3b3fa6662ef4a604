"""Measures `kv` beside etcd with a slow node, a killed node and three regions.

`cargo xtask bench slow-nodes` runs this in namespaces of its own, with the path of `kv`.
Each line of the output is one row, as JSON.
"""

import asyncio
import itertools
import json
import math
import random
import statistics
import sys
import time
from collections.abc import Awaitable, Callable, Iterable
from functools import partial

from lab import CLIENT_HOST, Cluster, Server, ip

SLOW_DISK = ("fsync", 200, "takes {} ms for an fsync")
SLOW_NETWORK = ("delay", 100, "has round trips of {} ms")
FAULTS = [
    ("fsync", 50, "takes {} ms for an fsync"),
    SLOW_DISK,
    ("fsync", 450, "takes {} ms for an fsync"),
    SLOW_NETWORK,
    ("loss", 5, "loses {} % of its packets"),
    ("loss", 20, "loses {} % of its packets"),
    ("stop", 80, "is stopped for {} of 100 ms"),
]
NO_BYPASS = {"CLUSTERKIT_BYPASS_SLOW_NODES": "false"}
QUORUM = {"CLUSTERKIT_ACK": "quorum"}
REGIONS = QUORUM | {
    "CLUSTERKIT_PROFILE": "wan",
    "CLUSTERKIT_PRIMARY_ZONES": "region-1,region-2",
    "ZONE": "region-{}",
}
KEYS = [f"k{number}" for number in range(300)]
# A write is delayed if it takes so much longer than the median without a fault.
DELAYED_MS = 40


async def load(
    cluster: Cluster,
    servers: list[Server],
    seconds: float,
    rate: int = 30,
    keys: Iterable[str] = KEYS,
) -> list[float]:
    """Returns the milliseconds of writes that do not wait for each other; infinity if one fails."""

    async def write(key: str) -> float:
        begun = time.monotonic()
        response = await cluster.write(random.choice(servers), key)
        return (time.monotonic() - begun) * 1000 if response else math.inf

    writes, end, cycle = [], time.monotonic() + seconds, itertools.cycle(keys)
    while time.monotonic() < end:
        writes.append(asyncio.create_task(write(next(cycle))))
        await asyncio.sleep(random.uniform(0, 2 / rate))
    return await asyncio.gather(*writes)


def percent_delayed(times: list[float], usual: list[float]) -> float:
    limit = statistics.median(usual) + DELAYED_MS
    return 100 * sum(took > limit for took in times) / len(times)


def median_delay(times: list[float], usual: list[float]) -> float:
    return statistics.median(times) - statistics.median(usual)


async def with_slow_node(
    figure: Callable[[list[float], list[float]], float],
    rank: int,
    kind: str,
    size: int,
    cluster: Cluster,
) -> float:
    await cluster.start()
    usual = await load(cluster, cluster.servers, 2)
    others = await cluster.leader_first()
    fault = asyncio.create_task(cluster.slow_down(others.pop(rank), kind, size))
    early = asyncio.create_task(load(cluster, others, 10))
    await asyncio.sleep(10)
    times = await load(cluster, others, 8)
    await early
    if not fault.cancel():
        raise RuntimeError(f"the fault {kind} has ended early") from fault.exception()
    return figure(times, usual)


async def with_killed_follower(cluster: Cluster) -> float:
    await cluster.start()
    *others, victim = await cluster.leader_first()
    keys = []
    for key in KEYS[:60]:
        written = json.loads(await cluster.write(victim, key) or "")
        if written.get("node") != f"node-{victim.number}":
            keys.append(key)
    usual = await load(cluster, others, 2, 150, keys)
    victim.process.kill()
    return percent_delayed(await load(cluster, others, 0.4, 150, keys), usual)


async def across_regions(rate: int, cluster: Cluster) -> float:
    for ends, round_trip in ((1, 2), 0.03), ((2, 3), 0.06), ((1, 3), 0.08):
        cluster.links[frozenset(ends)] = (round_trip, 0)
    await cluster.start()
    if not cluster.kv:
        await cluster.move_etcd_leader(cluster.servers[0])
    return statistics.median(await load(cluster, cluster.servers[:1], 10, rate))


async def compare(
    what: str, measure: Callable[[Cluster], Awaitable[float]], env: dict[str, str]
) -> None:
    with Cluster(sys.argv[1], env) as kv, Cluster(None, {}) as etcd:
        ours, theirs = await asyncio.gather(measure(kv), measure(etcd))
    print(json.dumps({"what": what, "ClusterKit": ours, "etcd": theirs}), flush=True)


async def main() -> None:
    ip("link set lo up", f"addr add {CLIENT_HOST}/32 dev lo")
    for rank, role in (1, "a follower"), (0, "the leader"):
        for kind, size, text in FAULTS:
            what = f"% of writes delayed while {role} {text.format(size)}"
            await compare(what, partial(with_slow_node, percent_delayed, rank, kind, size), {})
    for kind, size, text in SLOW_DISK, SLOW_NETWORK:
        what = f"median delay without the bypass while a follower {text.format(size)}, ms"
        await compare(what, partial(with_slow_node, median_delay, 1, kind, size), NO_BYPASS)
    what = "% of writes on other primaries delayed by a kill, with quorum"
    await compare(what, with_killed_follower, QUORUM)
    for rate in 4, 60:
        what = f"median write across three regions at {rate} a second, ms"
        await compare(what, partial(across_regions, rate), REGIONS)


if __name__ == "__main__":
    asyncio.run(main())
