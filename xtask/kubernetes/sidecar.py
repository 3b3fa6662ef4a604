"""The application behind the agent: `PUT /KEY` and `GET /KEY` write and read a durable object."""

import os
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from plane import request


class Handler(BaseHTTPRequestHandler):
    def do_GET(self) -> None:
        body = self.rfile.read(int(self.headers.get("content-length", 0))).decode()
        url = f"http://{os.environ['CLUSTERKIT_AGENT_API']}/v1/state{self.path}"
        headers = {"authorization": f"Bearer {os.environ['CLUSTERKIT_AGENT_TOKEN']}"}
        is_key = self.path.startswith("/key-")
        status, text = request(self.command, url, body, headers) if is_key else (200, "")
        self.send_response_only(status or 502)
        self.end_headers()
        self.wfile.write(text.encode())

    do_PUT = do_GET


ThreadingHTTPServer(("127.0.0.1", int(os.environ["PORT"])), Handler).serve_forever()
