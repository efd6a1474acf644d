"""Endpoints that verify each delivery with the `standardwebhooks` library, and an egress proxy, on loopback."""

import base64
import json
import select
import socket
import threading
import time
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import NamedTuple
from urllib.parse import urlsplit

from standardwebhooks import Webhook

SECRET = "whsec_" + base64.b64encode(bytes(range(32))).decode()
VARIABLES = {"OUTBOX_WEBHOOK_SECRETS": json.dumps({"shop": SECRET}), "OUTBOX_WEBHOOK_ALLOW_PRIVATE": "127.0.0.1"}
SILENT = (0, {})
PROXY_LOGIN = "ann:p%40ssword-of-ann"


class Request(NamedTuple):
    name: str
    event: dict
    headers: dict
    status: int
    at: float


class Server(ThreadingHTTPServer):
    request_queue_size = 128
    daemon_threads = False

    def __init__(self, handler):
        super().__init__(("127.0.0.1", 0), handler)
        self.closing = threading.Event()
        self.requests = []

    @contextmanager
    def running(self):
        thread = threading.Thread(target=self.serve_forever, kwargs={"poll_interval": 0.02})
        thread.start()
        try:
            yield self
        finally:
            self.closing.set()
            self.shutdown()
            thread.join()
            self.server_close()


class QuietHandler(BaseHTTPRequestHandler):
    def log_message(self, *_):
        pass

    def answer(self, status, headers=None):
        self.send_response(status)
        for name, value in (headers or {}).items():
            self.send_header(name, value)
        self.end_headers()


class EndpointHandler(QuietHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        event = Webhook(SECRET).verify(body, dict(self.headers))
        name = self.path.removeprefix("/")
        status, headers = self.server.answers.get(name, (204, {}))
        self.server.requests.append(Request(name, event, dict(self.headers), status, time.monotonic()))
        if (status, headers) == SILENT:
            self.server.closing.wait(25)
        else:
            self.answer(status, headers)


class Endpoints(Server):
    """Each path is an endpoint, which answers 204 unless it is in `answers`."""

    def __init__(self):
        super().__init__(EndpointHandler)
        self.answers = {}

    def vars(self, name, origin="http://127.0.0.1"):
        return {"url": f"{origin}:{self.server_port}/{name}", "secret": "shop"}

    def requests_to(self, name):
        return [request for request in self.requests if request.name == name]

    def accepted(self, name):
        """Return the numbers of the events that an endpoint has accepted, in order."""
        return [request.event["data"]["number"] for request in self.requests_to(name) if request.status == 204]


class ProxyHandler(QuietHandler):
    """It takes every host to be this machine."""

    def do_CONNECT(self):
        if self.is_admitted():
            self.answer(200)
            self.relay(urlsplit(f"//{self.path}").port, b"")

    def do_POST(self):
        body = self.rfile.read(int(self.headers["content-length"]))
        if self.is_admitted():
            url = urlsplit(self.path)
            del self.headers["proxy-authorization"]
            lines = [f"POST {url.path} HTTP/1.1", *map(": ".join, self.headers.items()), "", ""]
            self.relay(url.port, "\r\n".join(lines).encode() + body)

    def is_admitted(self):
        self.server.requests.append(f"{self.command} {self.path}")
        if self.headers["proxy-authorization"] == "Basic " + base64.b64encode(b"ann:p@ssword-of-ann").decode():
            return True
        self.answer(407)
        return False

    def relay(self, port, first):
        with socket.create_connection(("127.0.0.1", port)) as upstream, suppress(ConnectionError):
            upstream.sendall(first)
            peers = {self.connection: upstream, upstream: self.connection}
            while not self.server.closing.is_set():
                for source in select.select(list(peers), [], [], 0.2)[0]:
                    data = source.recv(65536)
                    if not data:
                        return
                    peers[source].sendall(data)


class Proxy(Server):
    def __init__(self):
        super().__init__(ProxyHandler)
        self.url = f"http://{PROXY_LOGIN}@127.0.0.1:{self.server_port}"
