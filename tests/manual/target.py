"""The HTTP server that the example projector calls."""

from __future__ import annotations

import threading
from collections import Counter
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Self


class Target:
    """/flaky returns 503 once per Idempotency-Key, and /gone returns 410."""

    def __init__(self) -> None:
        self.posts: Counter[tuple[str, str]] = Counter()
        self._lock = threading.Lock()
        target = self

        class Handler(BaseHTTPRequestHandler):
            protocol_version = "HTTP/1.1"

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

    def __exit__(self, *_error: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def url(self, path: str) -> str:
        return f"http://127.0.0.1:{self._server.server_address[1]}{path}"

    def posted(self, path: str, key: str) -> int:
        with self._lock:
            self.posts[path, key] += 1
            first = self.posts[path, key] == 1
        return 503 if path == "/flaky" and first else {"/gone": 410}.get(path, 200)
