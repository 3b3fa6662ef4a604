"""`Cluster`: agents and their applications as processes on loopback. AGENT and CLI are the paths of the binaries."""

import http.client
import itertools
import json
import os
import signal
import socket
import ssl
import struct
import subprocess
import sys
import threading
import time
from contextlib import ExitStack, closing, suppress
from functools import cache
from pathlib import Path

LIMIT = 60
PARTITIONS = 12
NETLINK_SOCK_DIAG, SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST = 4, 20, 1
STATELESS = ("--stateless", "--key", "segment:1")
API_TOKEN = "the token of the local API"
AGENT, CLI = (str(Path(os.environ[name]).resolve()) for name in ("AGENT", "CLI"))

# Below the ports that the kernel hands out, so that a restarted process finds its port free.
_ports = itertools.count(10_000 + os.getpid() % 30 * 500)


def free_port():
    for port in _ports:
        with suppress(OSError), socket.socket() as probe:
            probe.bind(("127.0.0.1", port))
            return port


def eventually(condition):
    """Returns the first true result of `condition`."""
    until = time.monotonic() + LIMIT
    while True:
        with suppress(OSError, http.client.HTTPException):
            if result := condition():
                return result
        assert time.monotonic() < until, "waited too long"
        time.sleep(0.05)


def request(*arguments, **options):
    """Returns the status, and the body as JSON if it is that."""
    return exchange(*arguments, **options)[:2]


def exchange(port, path, method="GET", body=None, headers=None, timeout=LIMIT, is_secured=False):
    """Also returns the headers."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout)
    if is_secured:
        connection = http.client.HTTPSConnection(
            "127.0.0.1", port, timeout=timeout, context=ssl._create_stdlib_context()
        )
    with closing(connection):
        connection.request(method, path, body, headers or {})
        response = connection.getresponse()
        content = response.read()
    with suppress(ValueError):
        content = json.loads(content)
    return response.status, content, response.headers


def recorder(mode):
    return [sys.executable, str(Path(__file__).with_name("recorder.py")), mode]


def is_alive(pid):
    with suppress(OSError):
        return Path(f"/proc/{pid}/stat").read_text().rsplit(")")[-1].split()[0] != "Z"
    return False


class Node:
    def __init__(self, cluster, number, command):
        self.cluster, self.id, self.command = cluster, f"node-{number}", command
        self.port, self.listen, self.upstream, self.api_port = (free_port() for _ in range(4))
        self.directory, self.agent, self.sidecar_app = cluster.directory / self.id, None, None
        self.environment = {
            **os.environ,
            "NODE_ID": self.id,
            "HTTP_ADDR": f"127.0.0.1:{self.port}",
            "DATA_DIR": str(self.directory),
            "RECORD": str(cluster.record),
            "PORT": str(self.upstream),
            "CLUSTERKIT_AGENT_API": f"127.0.0.1:{self.api_port}",
            "CLUSTERKIT_AGENT_TOKEN": API_TOKEN,
            "CLUSTERKIT_PARTITIONS": str(PARTITIONS),
            "CLUSTERKIT_ALLOWED_ORIGINS": "http://shop",
        }

    def arguments(self):
        addresses = ["--listen", str(self.listen), "--upstream", str(self.upstream)]
        return [AGENT, *addresses, *self.cluster.flags, *([] if self.cluster.is_sidecar else ["--", *self.command])]

    def start(self):
        """Starts what does not run."""
        if self.cluster.is_sidecar and (not self.sidecar_app or self.sidecar_app.poll() is not None):
            self.sidecar_app = self.cluster.spawn(self.command, self.environment)
        if not self.agent or self.agent.poll() is not None:
            self.agent = self.cluster.spawn(self.arguments(), self.environment)

    def stop(self):
        self.agent.terminate()
        return self.agent.wait(LIMIT)

    def app_pid(self):
        return eventually(lambda: self.cluster.records("start", node=self.id))[-1]["pid"]

    def admin(self, path, method="GET"):
        is_secured = "TOKEN" in self.environment
        token = (self.directory / "operator").read_text().strip() if is_secured else ""
        headers = {"authorization": f"Bearer {token}"} if is_secured else {}
        return request(self.port, path, method, headers=headers, is_secured=is_secured)

    def api(self, path, method="GET", body=None, headers=None):
        return request(self.api_port, path, method, body, {"authorization": f"Bearer {API_TOKEN}", **(headers or {})})

    def keys(self, count=1):
        """Returns keys that this node owns, each of another partition."""
        located = {key: self.api(f"/v1/locate?key={key}")[1] for key in map("k{}".format, range(10 * PARTITIONS))}
        owned = {it["partition"]: key for key, it in located.items() if it["primary"]["id"] == self.id}
        return list(owned.values())[:count]


class Cluster(ExitStack):
    def __init__(self, directory):
        super().__init__()
        self.directory, self.record, self.nodes = directory, directory / "record", []
        self.flags, self.is_sidecar, self.variables = ["--key", "segment:1", "--hooks", "/hooks"], False, {}
        self._etcd, self._cut, self._healed = None, None, threading.Event()
        self._file, self._rest, self._records = self.enter_context(self.record.open("a+")), "", []
        # Relays share the interpreter with the test, and Raft waits 50 ms for them.
        sys.setswitchinterval(0.0005)

    def spawn(self, arguments, environment=None, **options):
        process = subprocess.Popen(arguments, env=environment, **options)
        self.callback(process.wait)
        self.callback(process.kill)
        return process

    def secure(self):
        self.variables["TOKEN"] = subprocess.check_output([CLI, "token", "generate"], text=True).strip()

    def start_etcd(self):
        self._etcd, peer = free_port(), f"http://127.0.0.1:{free_port()}"
        url = f"http://127.0.0.1:{self._etcd}"
        flags = {"listen-client-urls": url, "advertise-client-urls": url, "data-dir": self.directory / "etcd"}
        flags |= {"listen-peer-urls": peer, "initial-advertise-peer-urls": peer, "initial-cluster": f"default={peer}"}
        self.spawn(["etcd", *(f"--{name}={value}" for name, value in flags.items())], stderr=subprocess.DEVNULL)
        eventually(lambda: request(self._etcd, "/health")[0] == 200)

    def start(self, *commands, relayed=False):
        """Starts a node for each command, and waits until the cluster has settled. `relayed` allows `cut`."""
        new = self.add(*commands, relayed=relayed)
        for node in new:
            node.start()
        self.settle()
        return new

    def add(self, *commands, relayed=False):
        """Configures a node for each command."""
        first = len(self.nodes) + 1
        new = [Node(self, number, command) for number, command in enumerate(commands, first)]
        self.nodes += new
        for node in new:
            if relayed:
                node.environment["ADVERTISE_ADDR"] = f"127.0.0.1:{self._relay(node.port, node)}"
            if self._etcd:
                node.environment["CLUSTERKIT_ETCD"] = f"http://127.0.0.1:{self._relay(self._etcd, None)}"
                node.environment["CLUSTERKIT_CLUSTER_NAME"] = "agents"
            else:
                node.environment["JOIN_ADDR"] = ",".join(it.environment["HTTP_ADDR"] for it in self.nodes)
            node.environment |= {"EXPECT": str(len(self.nodes)), **self.variables}
        return new

    def settle(self):
        def is_settled(node):
            is_complete = node.admin("/v1/ready")[0] == 200 and len(node.admin("/v1/nodes")[1]["nodes"]) == len(nodes)
            return is_complete and node.admin("/v1/settled")[0] == 200 and node.api("/v1/partitions/0")[0] == 200

        nodes = self.nodes
        eventually(lambda: all(map(is_settled, nodes)))

    def records(self, *events, since=0, **fields):
        *lines, self._rest = (self._rest + self._file.read()).split("\n")
        self._records += map(json.loads, lines)
        recent = (it for it in self._records if it["at"] >= since and it["event"] in events)
        return [it for it in recent if fields.items() <= it.items()]

    def cut(self, node, peer=None):
        """Holds back all bytes between `node` and `peer`, or all other nodes and etcd. `None` restores the links."""
        self._healed.clear() if node else self._healed.set()
        self._cut = {node, peer} - {None}

    def _relay(self, port, target):
        server = self.enter_context(socket.create_server(("127.0.0.1", free_port())))

        def pump(source, sink, ends):
            with suppress(OSError):
                while data := source.recv(1 << 16):
                    if (cut := self._cut) and cut.issubset(ends()):
                        self._healed.wait()
                    sink.sendall(data)
            for end in (source, sink):
                with suppress(OSError):
                    end.shutdown(socket.SHUT_RDWR)

        def connect(client):
            with suppress(OSError), client, socket.create_connection(("127.0.0.1", port)) as upstream:
                ends = cache(lambda: (target, self._node_of(client)))
                for end in (client, upstream):
                    end.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
                threading.Thread(target=pump, args=(upstream, client, ends), daemon=True).start()
                pump(client, upstream, ends)

        def accept():
            with suppress(OSError):
                while True:
                    threading.Thread(target=connect, args=server.accept()[:1], daemon=True).start()

        threading.Thread(target=accept, daemon=True).start()
        return server.getsockname()[1]

    def _node_of(self, client):
        """Returns the node whose agent has the other end of `client`."""
        # An `inet_diag_req_v2`. Reading /proc/net/tcp can take longer than Raft waits for a response.
        ports = struct.pack("!HH", client.getpeername()[1], client.getsockname()[1])
        host = socket.inet_aton("127.0.0.1")
        query = struct.pack("=BBxxi4s16s16sIq", socket.AF_INET, socket.IPPROTO_TCP, -1, ports, host, host, 0, -1)
        with socket.socket(socket.AF_NETLINK, socket.SOCK_DGRAM, NETLINK_SOCK_DIAG) as kernel:
            kernel.send(struct.pack("=IHH8x", 16 + len(query), SOCK_DIAG_BY_FAMILY, NLM_F_REQUEST) + query)
            inode = int.from_bytes(kernel.recv(1024)[84:88], sys.byteorder)
        for node in self.nodes:
            with suppress(OSError, AttributeError):
                for file in Path(f"/proc/{node.agent.pid}/fd").iterdir():
                    with suppress(OSError):
                        if os.readlink(file) == f"socket:[{inode}]":
                            return node
        return None


def send(pid, name):
    with suppress(ProcessLookupError):
        os.kill(pid, signal.Signals[f"SIG{name}"])
        if name == "STOP":
            # The other threads run on until the scheduler lets one take the signal.
            eventually(lambda: Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("T"))
