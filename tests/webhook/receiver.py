"""A receiver of webhooks that records and verifies each request."""

import base64
import hashlib
import hmac
import threading
import time
from collections.abc import Mapping
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

KEY, OLD_KEY = b"k" * 32, b"o" * 24
SECRET, OLD_SECRET = ("whsec_" + base64.b64encode(key).decode() for key in (KEY, OLD_KEY))
HANG_UP = 0


@dataclass
class Receiver:
    """Verifies what it is sent by the rules, by hand, and answers what it is told to, 204 where it is told nothing."""

    answers: list[tuple[int, dict[str, str]]] = field(default_factory=list)
    posts: list[tuple[dict[str, str], bytes]] = field(default_factory=list)
    accepted: list[str] = field(default_factory=list)
    refused: int = 0
    body: bytes = b""
    address: str = "127.0.0.1"
    port: int = 0

    def __post_init__(self) -> None:
        receiver = self

        class Handler(BaseHTTPRequestHandler):
            def do_POST(self) -> None:
                receiver.take(self)

            def log_message(self, *_: object) -> None:
                """Say nothing."""

        self.server = ThreadingHTTPServer((self.address, self.port), Handler)
        self.port = self.server.server_port
        self._thread = threading.Thread(target=self.server.serve_forever, kwargs={"poll_interval": 0.02})
        self._thread.start()

    @property
    def url(self) -> str:
        return f"http://127.0.0.1:{self.port}/hooks/path-token?query-token=1"

    def take(self, request: BaseHTTPRequestHandler) -> None:
        headers = {name.lower(): value for name, value in request.headers.items()}
        body = request.rfile.read(int(headers["content-length"]))
        self.posts.append((headers, body))
        status, more = self.answers.pop(0) if self.answers else (204, {})
        if not verified(headers, body):
            self.refused += 1
            status = 401
        elif status == HANG_UP or status < 300:
            self.accepted.append(headers["webhook-id"])
        if status == HANG_UP:
            # It took the call, and its answer never arrives.
            request.close_connection = True
            return
        request.send_response(status)
        for name, value in more.items():
            request.send_header(name, value)
        request.send_header("Content-Length", str(0 if status == 204 else len(self.body)))
        request.end_headers()
        if status != 204:
            request.wfile.write(self.body)

    def stop(self) -> None:
        self.server.shutdown()
        self._thread.join()
        self.server.server_close()


def verified(headers: Mapping[str, str], body: bytes) -> bool:
    """Written from the rules, not with the library that signs."""
    if abs(time.time() - int(headers["webhook-timestamp"])) > 300:
        return False
    signed = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
    right = base64.b64encode(hmac.new(KEY, signed, hashlib.sha256).digest()).decode()
    return any(
        version == "v1" and hmac.compare_digest(signature, right)
        for version, _, signature in (one.partition(",") for one in headers["webhook-signature"].split(" "))
    )
