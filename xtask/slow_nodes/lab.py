"""Clusters of three `kv` nodes or etcd members, whose disks, links and CPUs can be made slow.

Each server has a network namespace. Packets between servers pass through this process, because
many kernels lack netem. The packets of the clients take a direct link.
"""

import asyncio
import base64
import fcntl
import json
import os
import random
import signal
import struct
import subprocess
import tempfile
import time
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

PEER_PORT, CLIENT_PORT = 7000, 7001
CLIENT_HOST = "10.255.0.1"
REQUEST_SECONDS, START_SECONDS = 6, 60
TUNSETIFF, IFF_TUN_NO_PI = 0x400454CA, 0x1001


def ip(*commands: str, inside: tuple[str, ...] = ()) -> None:
    script = "\n".join(commands) + "\n"
    subprocess.run([*inside, "ip", "-batch", "-"], input=script, text=True, check=True)


@dataclass
class Server:
    number: int
    host: str
    tun: int
    process: subprocess.Popen[bytes]

    async def call(self, port: int, line: str, body: str = "") -> bytes | None:
        """Returns the body of the response, or None if the request has failed."""
        try:
            async with asyncio.timeout(REQUEST_SECONDS):
                reader, writer = await asyncio.open_connection(self.host, port)
                try:
                    head = f"{line} HTTP/1.0\r\nhost: {self.host}\r\n"
                    writer.write(f"{head}content-length: {len(body)}\r\n\r\n{body}".encode())
                    status, _, content = (await reader.read()).partition(b"\r\n\r\n")
                finally:
                    writer.close()
        except OSError:
            return None
        return content if status[9:12] == b"200" else None


class Cluster(ExitStack):
    """Runs `kv` with the further variables `env`, or etcd if `kv` is None."""

    subnets = iter(range(1, 255))

    def __init__(self, kv: str | None, env: dict[str, str]) -> None:
        super().__init__()
        self.kv, self.env, self.subnet = kv, env, next(self.subnets)
        self.servers: list[Server] = []
        # The round trip in seconds, and the share of lost packets, for each pair of servers.
        self.links: dict[frozenset[int], tuple[float, float]] = {}
        self.directory = Path(self.enter_context(tempfile.TemporaryDirectory()))

    def spawn(self, *command: str, env: dict[str, str] | None = None) -> subprocess.Popen[bytes]:
        with open(self.directory / "log", "ab") as log:
            environment = {"PATH": os.environ["PATH"], **(env or {})}
            process = subprocess.Popen(command, env=environment, stdout=log, stderr=log)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    async def wait_until(self, what: str, holds: Callable[[], Awaitable[object]]) -> None:
        deadline = time.monotonic() + START_SECONDS
        while not await holds():
            if time.monotonic() > deadline:
                log = (self.directory / "log").read_text(errors="replace")
                raise RuntimeError(f"no {what} after {START_SECONDS} s:\n{log[-3000:]}")
            await asyncio.sleep(0.2)

    async def start(self) -> None:
        hosts = [f"10.{self.subnet}.0.{number}" for number in (1, 2, 3)]
        for number, host in enumerate(hosts, 1):
            tun, inside = self.connect(number, host)
            self.servers.append(Server(number, host, tun, self.launch(number, hosts, inside)))

        async def serves() -> bool:
            if self.kv and await self.servers[0].call(PEER_PORT, "GET /v1/settled") is None:
                return False
            return all([await self.write(server, "start") for server in self.servers])

        await self.wait_until("cluster", serves)

    def connect(self, number: int, host: str) -> tuple[int, tuple[str, ...]]:
        """Returns the TUN device of a new namespace, and the command that enters it."""
        holder = self.spawn("unshare", "-n", "sleep", "infinity").pid
        while os.readlink(f"/proc/{holder}/ns/net") == os.readlink("/proc/self/ns/net"):
            time.sleep(0.01)
        peers, outer = f"peers{self.subnet}-{number}", f"to{self.subnet}-{number}"
        tun = os.open("/dev/net/tun", os.O_RDWR)
        self.callback(os.close, tun)
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", peers.encode(), IFF_TUN_NO_PI))
        inside = ("nsenter", "-t", str(holder), "-n")
        ip(
            f"link set {peers} netns {holder}",
            f"link add name {outer} up type veth peer name clients netns {holder}",
            f"route add {host}/32 dev {outer} src {CLIENT_HOST}",
        )
        ip(
            *(f"link set {device} up" for device in ("lo", "clients", peers)),
            f"addr add {host}/24 dev {peers}",
            f"route add {CLIENT_HOST}/32 dev clients",
            inside=inside,
        )
        loop = asyncio.get_running_loop()
        loop.add_reader(tun, self.forward, number, tun)
        self.callback(loop.remove_reader, tun)
        self.callback(self.servers.clear)
        return tun, inside

    def launch(
        self, number: int, hosts: list[str], inside: tuple[str, ...]
    ) -> subprocess.Popen[bytes]:
        name, host = f"node-{number}", hosts[number - 1]
        data = str(self.directory / name)
        if self.kv:
            env = {
                "NODE_ID": name,
                "DATA_DIR": data,
                "HTTP_ADDR": f"{host}:{PEER_PORT}",
                "KV_PORT": str(CLIENT_PORT),
                "JOIN_ADDR": ",".join(f"{seed}:{PEER_PORT}" for seed in hosts),
                "EXPECT": "3",
                "INSECURE_NETWORK": "true",
            }
            env |= {key: value.format(number) for key, value in self.env.items()}
            return self.spawn(*inside, self.kv, env=env)
        peer, client = f"http://{host}:{PEER_PORT}", f"http://{host}:{CLIENT_PORT}"
        members = (f"node-{n}=http://{seed}:{PEER_PORT}" for n, seed in enumerate(hosts, 1))
        return self.spawn(
            *inside,
            "etcd",
            "--pre-vote",
            f"--name={name}",
            f"--data-dir={data}",
            f"--listen-peer-urls={peer}",
            f"--initial-advertise-peer-urls={peer}",
            f"--listen-client-urls={client}",
            f"--advertise-client-urls={client}",
            f"--initial-cluster={','.join(members)}",
        )

    def forward(self, sender: int, tun: int) -> None:
        packet = os.read(tun, 2048)
        is_ipv4, receiver = packet[0] >> 4 == 4, packet[19]
        round_trip, loss = self.links.get(frozenset((sender, receiver)), (0, 0))

        def deliver() -> None:
            if 1 <= receiver <= len(self.servers):
                os.write(self.servers[receiver - 1].tun, packet)

        if is_ipv4 and random.random() >= loss:
            asyncio.get_running_loop().call_later(round_trip / 2, deliver)

    async def write(self, server: Server, key: str) -> bytes | None:
        if self.kv:
            return await server.call(CLIENT_PORT, f"POST /kv/set?key={key}", key)
        encoded = base64.b64encode(key.encode()).decode()
        put = json.dumps({"key": encoded, "value": encoded})
        return await server.call(CLIENT_PORT, "POST /v3/kv/put", put)

    async def leader_first(self) -> list[Server]:
        for server in self.servers:
            metrics = await server.call(PEER_PORT if self.kv else CLIENT_PORT, "GET /metrics")
            if b"_is_leader 1\n" in (metrics or b""):
                return [server, *(other for other in self.servers if other is not server)]
        raise RuntimeError("the cluster has no leader")

    async def move_etcd_leader(self, to: Server) -> None:
        member = json.loads(await self.write(to, "start") or "")["header"]["member_id"]

        async def has_moved() -> bool:
            leader = (await self.leader_first())[0]
            line = "POST /v3/maintenance/transfer-leadership"
            await leader.call(CLIENT_PORT, line, json.dumps({"targetID": member}))
            await asyncio.sleep(1)
            return leader is to

        await self.wait_until("transfer of the leadership", has_moved)

    async def slow_down(self, server: Server, kind: str, size: int) -> None:
        """Injects a fault until the task is cancelled. Returns only if that has failed."""
        if kind == "fsync":
            calls = "fsync,fdatasync"
            tracer = self.spawn(
                *("strace", "-qfo", os.devnull, "-p", str(server.process.pid)),
                *("-e", f"trace={calls}", "-e", f"inject={calls}:delay_enter={size}ms"),
            )
            while tracer.poll() is None:
                await asyncio.sleep(0.5)
        elif kind == "stop":
            while server.process.poll() is None:
                server.process.send_signal(signal.SIGSTOP)
                await asyncio.sleep(size / 1000)
                server.process.send_signal(signal.SIGCONT)
                await asyncio.sleep(0.1 - size / 1000)
        else:
            link = (size / 1000, 0.0) if kind == "delay" else (0.0, size / 100)
            for other in self.servers:
                self.links[frozenset((server.number, other.number))] = link
            await asyncio.Future()
