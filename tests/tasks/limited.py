"""Tasks under shared limits for real workers, and an API with a quota for each customer."""

import json
import os
import threading
import time
from collections import defaultdict
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.error import HTTPError
from urllib.request import ProxyHandler, build_opener

from outbox_core import Limit, RetryLater

RATE, BURST, CONCURRENCY = 10, 20, 4
LIMITS = {
    "paced": Limit("paced", rate_limit=RATE, burst=BURST),
    "narrow": Limit("narrow", concurrency=CONCURRENCY),
    "api": Limit("customers", rate_limit=RATE, concurrency=2, per_tenant=True),
}


def register(app):
    """Define `paced_a`, `paced_b`, `paced_c` and so on, and `free`."""

    def run(self, seconds=0, url=None):
        note(self, "start")
        time.sleep(seconds)
        try:
            if url:
                build_opener(ProxyHandler({})).open(f"{url}/{self.tenant}/{self.request.id}").close()
        except HTTPError as response:
            self.hold_limit(response.headers["Retry-After"])
            note(self, "held")
            raise RetryLater(0) from None
        note(self, "end")

    for prefix, limit in LIMITS.items():
        for letter in "abc":
            app.task(run, name=f"{prefix}_{letter}", bind=True, shared=False, ignore_result=True, limit=limit)
    app.task(run, name="free", bind=True, shared=False, ignore_result=True)


def note(task, what):
    entry = {"what": what, "at": time.time(), "name": task.name, "tenant": task.tenant, "id": task.request.id}
    with Path(task.app.conf.folder, "ledger").open("a") as ledger:
        ledger.write(json.dumps({**entry, "worker": os.getppid()}) + "\n")


def prepared(shop):
    shop.use_default_limits()
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from tests.tasks import limited\nlimited.register(app)\n")
    register(shop.app)
    (shop.folder / "ledger").touch()
    shop.app.outbox.ensure_schema()
    return shop


def ledger(shop, what=None, **fields):
    entries = map(json.loads, (shop.folder / "ledger").read_text().split("\n")[:-1])
    found = (one for one in entries if what in {None, one["what"]} and fields.items() <= one.items())
    return sorted(found, key=lambda one: one["at"])


class QuotaApi(ThreadingHTTPServer):
    """Accepts `quota` requests of a customer in `window_s` seconds, and answers 429 until that window ends."""

    def __init__(self, quota, window_s):
        super().__init__(("127.0.0.1", 0), _Handler)
        self.url = f"http://127.0.0.1:{self.server_port}"
        self.quota, self.window_s = quota, window_s
        self.accepted, self.refused = defaultdict(list), defaultdict(list)
        self._windows = {}
        self._lock = threading.Lock()

    def retry_after(self, customer, call):
        with self._lock:
            now = time.time()
            ends, used = self._windows.get(customer, (0, 0))
            if now >= ends:
                ends, used = now + self.window_s, 0
            self._windows[customer] = (ends, used + 1)
            (self.accepted if used < self.quota else self.refused)[customer].append(call)
            return 0 if used < self.quota else int(ends - now) + 1


class _Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        seconds = self.server.retry_after(*self.path.split("/")[1:])
        self.send_response(429 if seconds else 200)
        self.send_header("Retry-After", str(seconds))
        self.end_headers()

    def log_message(self, *_):
        pass
