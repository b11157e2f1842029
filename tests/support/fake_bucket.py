"""A bucket whose answers the test computes."""

from __future__ import annotations

import contextlib
import ssl
import threading
from collections.abc import Callable, Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer

from tests.support.seaweed import KEY_ID, SECRET, use_bucket

URL = "s3://shop/archive"
EMPTY = "<ListBucketResult></ListBucketResult>"


def error(code: str) -> str:
    return f"<Error><Code>{code}</Code><AWSAccessKeyId>{KEY_ID}</AWSAccessKeyId><Message>{SECRET}</Message></Error>"


@contextlib.contextmanager
def answering(answer: Callable[[str], tuple[int, str]], tls: ssl.SSLContext | None = None) -> Iterator[list[str]]:
    """Run a server that computes a status and a body from a path. Yields the paths of its requests."""
    paths: list[str] = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.rfile.read(int(self.headers.get("Content-Length", 0)))
            paths.append(self.path)
            status, body = answer(self.path)
            self.send_response(status)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body.encode())

        def do_PUT(self):
            self.do_GET()

        def do_POST(self):
            self.do_GET()

        def do_DELETE(self):
            self.do_GET()

        def log_message(self, *_):
            pass

    with HTTPServer(("127.0.0.1", 0), Handler) as server, use_bucket(server.server_port):
        if tls is not None:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,)).start()
        try:
            yield paths
        finally:
            server.shutdown()
