"""The HTTP server that the demo's bots call."""

from __future__ import annotations

import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from types import TracebackType


class Target:
    """Simulates failures by path.

    /flaky returns 503 once per Idempotency-Key, /gone returns 410, /later returns 503 until `bring_up` is called, and
    /never always returns 503.
    """

    def __init__(self) -> None:
        self.posts: Counter[tuple[str, str]] = Counter()
        self._lock = threading.Lock()
        self._up = False
        target = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

            def do_GET(self) -> None:
                self._respond(target.status(self.path))

            def do_POST(self) -> None:
                self.rfile.read(int(self.headers.get("Content-Length", 0)))
                self._respond(target.posted(self.path, self.headers.get("Idempotency-Key", "")))

            def _respond(self, status: int) -> None:
                self.send_response(status)
                self.send_header("Content-Length", "0")
                self.end_headers()

            def log_message(self, format: str, *args: object) -> None:  # noqa: A002 - inherited signature
                """Suppress the access log."""

        self._server = ThreadingHTTPServer(("127.0.0.1", 0), Handler)
        self._thread = threading.Thread(target=self._server.serve_forever, daemon=True)

    def __enter__(self) -> Self:
        self._thread.start()
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self._server.shutdown()
        self._server.server_close()

    def url(self, path: str) -> str:
        return f"http://127.0.0.1:{self._server.server_address[1]}{path}"

    def bring_up(self) -> None:
        """Make /later return 200."""
        self._up = True

    def status(self, path: str) -> int:
        return {"/gone": 410, "/never": 503, "/later": 200 if self._up else 503}.get(path, 200)

    def posted(self, path: str, key: str) -> int:
        with self._lock:
            self.posts[path, key] += 1
            first = self.posts[path, key] == 1
        return 503 if path == "/flaky" and first else self.status(path)
