"""A local stand-in for the translation API and for the tenants' webhook endpoints."""

import json
import threading
import time
from contextlib import suppress
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

from config import settings
from standardwebhooks import Webhook, WebhookVerificationError

slots = threading.Semaphore(2)
endpoints = {f"/hooks/{tenant}": Webhook(secret) for tenant, secret in settings.OUTBOX_WEBHOOK_SECRETS.items()}


class Handler(BaseHTTPRequestHandler):
    def do_POST(self):
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        if self.path == "/translate":
            self.translate(json.loads(body)["text"])
        elif self.path in endpoints:
            self.receive_webhook(body)
        else:
            self.respond(HTTPStatus.NOT_FOUND)

    def translate(self, text):
        """Answer in capitals after a second, and refuse a third concurrent request."""
        if text == "fail":
            self.respond(HTTPStatus.INTERNAL_SERVER_ERROR)
        elif slots.acquire(blocking=False):
            time.sleep(1)
            slots.release()
            self.respond(HTTPStatus.OK, translation=text.upper())
        else:
            self.respond(HTTPStatus.TOO_MANY_REQUESTS)

    def receive_webhook(self, body):
        try:
            event = endpoints[self.path].verify(body, dict(self.headers))
        except WebhookVerificationError:
            self.respond(HTTPStatus.UNAUTHORIZED)
            return
        self.log_message(
            "%s verified %s %s as %s", self.path, event["type"], event["subject"], self.headers["webhook-id"]
        )
        self.respond(HTTPStatus.OK)

    def respond(self, status, **body):
        self.send_response(status)
        self.send_header("Content-Type", "application/json")
        if status == HTTPStatus.TOO_MANY_REQUESTS:
            self.send_header("Retry-After", "5")
        self.end_headers()
        self.wfile.write(json.dumps(body).encode())


if __name__ == "__main__":
    with ThreadingHTTPServer(("127.0.0.1", settings.STAND_IN_PORT), Handler) as server, suppress(KeyboardInterrupt):
        print(f"Listening on {settings.STAND_IN_URL}")
        server.serve_forever()
