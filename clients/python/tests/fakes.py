"""Scripted gRPC and HTTP servers on loopback, which can also hang and respond wrongly."""

import json
import queue
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import grpc
from google.protobuf.json_format import ParseDict

from clusterkit import Client
from clusterkit.v1 import clusterkit_pb2 as pb

ROOT = Path(__file__).resolve().parents[3]
CASES = json.loads((ROOT / "conformance/cases.json").read_text(encoding="utf-8"))

# The longest time in seconds that a test waits for anything.
LIMIT = 120


def connect(seeds, **settings):
    """Returns a client whose timeouts do not expire on a loaded machine."""
    patient = dict.fromkeys(("deadline", "attempt_timeout", "request_timeout"), LIMIT)
    return Client(seeds, **{**patient, "idle_timeout": 10 * LIMIT, "verify_interval": 10 * LIMIT, **settings})


def topology(name, *addresses, **changes):
    """Returns a topology of the cases, with its nodes at `addresses` in turn."""
    message = ParseDict({**CASES["topologies"][name], **changes}, pb.Topology())
    for at, node in enumerate(message.nodes if addresses else ()):
        node.address = addresses[at % len(addresses)]
    return message


class FakeNode:
    """Serves `topology`. For each watch it puts itself, the epoch and a queue for the messages into `watches`."""

    def __init__(self, watches):
        self.topology, self.fetches, self.watches = None, 0, watches
        self.hangs = False
        self.fail = None
        methods = {
            "GetTopology": grpc.unary_unary_rpc_method_handler(self._get_topology),
            "Watch": grpc.unary_stream_rpc_method_handler(self._watch),
            "Fail": grpc.unary_unary_rpc_method_handler(lambda _, context: self.fail(context)),
        }
        handler = grpc.method_handlers_generic_handler("clusterkit.v1.Cluster", methods)
        self.server = grpc.server(ThreadPoolExecutor(16), [handler], options=[("grpc.so_reuseport", 0)])
        self.address = f"127.0.0.1:{self.server.add_insecure_port('127.0.0.1:0')}"
        self.server.start()

    def close(self):
        assert self.server.stop(None).wait(LIMIT)

    def _get_topology(self, request, context):
        self.fetches += 1
        if self.hangs:
            hang(context)
        is_known = pb.GetTopologyRequest.FromString(request).known_epoch == self.topology.epoch
        return pb.GetTopologyResponse(topology=None if is_known else self.topology).SerializeToString()

    def _watch(self, request, context):
        messages = queue.SimpleQueue()
        if context.add_callback(lambda: messages.put(None)):
            self.watches.put((self, pb.WatchRequest.FromString(request).after_epoch, messages))
            while (message := messages.get()) is not None:
                yield message.SerializeToString()


def hang(context):
    """Waits until the RPC has ended."""
    ended = threading.Event()
    if context.add_callback(ended.set):
        ended.wait()


class Relay:
    """Relays TCP to `target`. After `silence`, open connections carry nothing, and report to `closed`."""

    def __init__(self, target):
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"127.0.0.1:{self._listener.getsockname()[1]}"
        self.closed, self._sockets, self._silent = queue.SimpleQueue(), [], set()
        threading.Thread(target=self._accept, args=(target,), daemon=True).start()

    def silence(self):
        self._silent = set(self._sockets)

    def close(self):
        for it in (self._listener, *self._sockets):
            with suppress(OSError):
                it.shutdown(socket.SHUT_RDWR)
            it.close()

    def _accept(self, target):
        with suppress(OSError):
            while True:
                ends = self._listener.accept()[0], socket.create_connection(target.split(":"))
                self._sockets.extend(ends)
                for direction in (ends, ends[::-1]):
                    threading.Thread(target=self._copy, args=direction, daemon=True).start()

    def _copy(self, source, sink):
        with suppress(OSError):
            while data := source.recv(1 << 16):
                if source not in self._silent:
                    sink.sendall(data)
        if source in self._silent:
            self.closed.put(None)


class FakeService(ThreadingHTTPServer):
    """Records requests, and responds by calling `respond` with the handler."""

    request_queue_size = 128

    def __init__(self):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.address = f"127.0.0.1:{self.server_port}"
        self.requests, self.closed = [], queue.SimpleQueue()
        self.respond = lambda handler: handler.reply(200, b"fine")
        threading.Thread(target=self.serve_forever, args=(0.01,), daemon=True).start()

    def shutdown_request(self, request):
        super().shutdown_request(request)
        self.closed.put(None)

    def close(self):
        self.shutdown()
        self.server_close()


class _Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True

    def do_PUT(self):
        body = self.rfile.read(int(self.headers.get("content-length", 0)))
        self.server.requests.append((self.client_address, self.path, self.headers, body))
        self.server.respond(self)

    do_GET = do_POST = do_PUT

    def handle(self):
        # A client that is cancelled resets its connection.
        with suppress(ConnectionError):
            super().handle()

    def log_message(self, *_):
        pass

    def reply(self, status, body, missing=0, headers=()):
        self.send_response(status)
        for name, value in headers:
            self.send_header(name, value)
        self.send_header("Content-Length", str(len(body) + missing))
        self.end_headers()
        self.wfile.write(body)
