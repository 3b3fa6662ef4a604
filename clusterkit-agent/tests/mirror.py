"""An application that knows nothing of ClusterKit. It records each request, and responds as its query says."""

import hashlib
import json
import os
import threading
import time
from contextlib import suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

RECORD = os.open(os.environ["RECORD"], os.O_WRONLY | os.O_APPEND | os.O_CREAT)


def record(event, **fields):
    line = {"event": event, "at": time.monotonic(), "node": os.environ["NODE_ID"], "pid": os.getpid(), **fields}
    os.write(RECORD, (json.dumps(line) + "\n").encode())


class Handler(BaseHTTPRequestHandler):
    protocol_version, disable_nagle_algorithm = "HTTP/1.1", True

    def __getattr__(self, name):
        if name.startswith("do_"):
            return self.mirror
        raise AttributeError(name)

    def read_body(self):
        if "transfer-encoding" not in self.headers:
            return self.rfile.read(int(self.headers.get("content-length", 0)))
        body = b""
        while chunk := self.rfile.read(int(self.rfile.readline(), 16) + 2)[:-2]:
            body += chunk
        return body

    def mirror(self):
        digest, query = hashlib.sha256(self.read_body()).hexdigest(), parse_qs(urlsplit(self.path).query)
        plan = json.loads(query["plan"][0]) if "plan" in query else {"status": 404}
        if "plan" in query:
            record("request", method=self.command, target=self.path, headers=self.headers.items(), body=digest)
        if plan.get("hangs") == "before":
            threading.Event().wait()
        body = bytes(range(250)) * plan.get("size", 0)
        self.send_response_only(plan.get("status", 200))
        for name, value in plan.get("headers", ()):
            self.send_header(name, value)
        if plan.get("chunked"):
            self.send_header("transfer-encoding", "chunked")
            body = b"%x\r\n%s!\r\n" % (len(body) + 1, body) + (b"" if plan.get("hangs") else b"0\r\n\r\n")
        else:
            self.send_header("content-length", str(len(body)))
        with suppress(ConnectionError):
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)


record("start", environment={name: value for name, value in os.environ.items() if name.endswith("TOKEN")})
ThreadingHTTPServer.request_queue_size = 512
ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
