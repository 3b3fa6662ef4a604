"""Real processes of `resp` and Valkey. `cargo xtask test --step resp` names the binaries in `RESP` and `CLI`."""

import contextlib
import json
import os
import socket
import subprocess
import time
import urllib.request

import pytest

HOST, TIMEOUT = "127.0.0.1", 60


def eventually(condition):
    deadline = time.monotonic() + TIMEOUT
    while True:
        with contextlib.suppress(OSError):
            if found := condition():
                return found
        assert time.monotonic() < deadline, "timed out"
        time.sleep(0.05)


def encode(*words):
    words = [word if isinstance(word, bytes) else str(word).encode() for word in words]
    return b"*%d\r\n" % len(words) + b"".join(b"$%d\r\n%s\r\n" % (len(word), word) for word in words)


def split(script):
    return [command.split() for command in script.split(";")]


class Raw:
    """A connection that shows the bytes of each reply."""

    def __init__(self, port):
        self.socket = socket.create_connection((HOST, port), TIMEOUT)
        self.input = self.socket.makefile("rb")

    def reply(self):
        line = self.input.readline()
        if line.startswith(b"$") and line != b"$-1\r\n":
            return line + self.input.read(int(line[1:]) + 2)
        count = {b"*": 1, b"%": 2}.get(line[:1])
        return line + b"".join(self.reply() for _ in range(count * int(line[1:]) if count else 0))

    def pipeline(self, commands):
        self.socket.sendall(b"".join(encode(*command) for command in commands))
        return [self.reply() for _ in commands]

    def call(self, *command):
        return self.pipeline([command])[0]


class Servers:
    def __init__(self, directory, stack):
        self.directory, self.stack, self.processes = directory, stack, {}
        self.ports, self.cluster_ports = ([self.reserve() for _ in range(4)] for _ in range(2))

    def reserve(self):
        """Returns a port that stays bound, so that only a server which names it gets it."""
        held = self.stack.enter_context(socket.socket())
        held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        held.bind((HOST, 0))
        return held.getsockname()[1]

    def spawn(self, command, **options):
        process = self.stack.enter_context(subprocess.Popen(command, cwd=self.directory, **options))
        self.stack.callback(process.kill)
        return process

    def form(self, count, **variables):
        seeds = ",".join(f"{HOST}:{port}" for port in self.cluster_ports[:count])
        self.variables = {"JOIN_ADDR": seeds, "EXPECT": str(count), **variables}
        self.start(*range(count))

    def launch(self, *nodes):
        for node in nodes:
            own = {"NODE_ID": f"node-{node}", "HTTP_ADDR": f"{HOST}:{self.cluster_ports[node]}"}
            own |= {"DATA_DIR": f"node-{node}", "PORT": str(self.ports[node])}
            self.processes[node] = self.spawn([os.environ["RESP"]], env=self.variables | own)

    def start(self, *nodes):
        self.launch(*nodes)
        eventually(lambda: all(self.get(node, path) for path in ("/v1/ready", "/v1/settled") for node in nodes))

    def kill(self, *nodes):
        for node in nodes:
            self.processes[node].kill()
        for node in nodes:
            self.processes[node].wait()

    def get(self, node, path):
        with urllib.request.urlopen(f"http://{HOST}:{self.cluster_ports[node]}{path}", timeout=TIMEOUT) as response:
            return json.load(response)

    def valkey(self):
        """Returns a connection to a Valkey cluster of one node."""
        port, bus = self.reserve(), self.reserve()
        self.spawn(f"valkey-server --bind {HOST} --port {port} --cluster-port {bus} --cluster-enabled yes".split())
        raw = eventually(lambda: Raw(port))
        raw.call("CLUSTER", "ADDSLOTSRANGE", 0, 16383)
        eventually(lambda: b"cluster_state:ok" in raw.call("CLUSTER", "INFO"))
        return raw


@pytest.fixture
def servers(tmp_path):
    with contextlib.ExitStack() as stack:
        yield Servers(tmp_path, stack)


@pytest.fixture
def node(servers):
    """The port of a cluster of one node."""
    servers.form(1, STORE=" Memory ", CLUSTERKIT_PROFILE="wan")
    return servers.ports[0]
