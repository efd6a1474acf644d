"""Run the product's commands as an operator does."""

import json
import os
import subprocess
import sys
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from datetime import timedelta
from functools import partial
from itertools import count
from pathlib import Path

from celery import Celery
from pymongo import MongoClient

from outbox_core import DurableTask, Limit, install
from outbox_core.dev import Supervisor
from outbox_core.settings import Settings
from tests.acceptance.stack import BOTS, ROOT, SHORT
from tests.waiting import patiently, wait_until

HOSTED = "tests.deploy.application"


class Site:
    def __init__(self, folder, stack, broker):
        self.folder, self.enter = folder, stack.enter_context
        self._supervisor = self.enter(Supervisor())
        stack.callback(self._supervisor.kill_all)
        self._numbers = count()
        own = {"OUTBOX_BROKER_URL": broker.url, "OUTBOX_BOTS": BOTS, "OUTBOX_TEST_FOLDER": str(folder)}
        ticks = {name: value for name, value in SHORT.items() if name.endswith(("TICK", "BASE"))}
        path = f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"
        self.env = {**os.environ, **ticks, **own, "OUTBOX_EFFECT_LEASE": "23s", "PATH": path}

    def use(self, url):
        self.env["OUTBOX_MONGO_URL"] = url
        self.database = self.enter(MongoClient(url, tz_aware=True)).outbox
        self.outbox, self.tally = self.application(url)

    def application(self, url):
        app = Celery("site", broker=self.env["OUTBOX_BROKER_URL"], set_as_current=False)
        return self.enter(closing(install(app, Settings(mongo_url=url)))), add_tally(app)

    def run(self, *argv, code=0, cwd=ROOT, **env):
        result = subprocess.run(
            argv, cwd=cwd, env=self.env | env, capture_output=True, text=True, check=False, timeout=180
        )
        assert code in {None, result.returncode}, result.stdout + result.stderr
        return json.loads(result.stdout) if "--json" in argv else result

    def start(self, *argv, ready="", cwd=ROOT, **env):
        log = self.folder / f"{next(self._numbers)}.log"
        process = self._supervisor.spawn(log.stem, list(map(str, argv)), log=log, cwd=cwd, env=self.env | env)
        process.await_ready(lambda: ready in log.read_text(), timedelta(minutes=2))
        return process

    def worker(self, *options, app="tasks", **more):
        options = ("-lINFO", "-c2", "--without-mingle", f"-nw{next(self._numbers)}@test", *options)
        return self.start("python", "-m", "celery", "-A", app, "worker", *options, ready=" ready.", **more)

    def beat(self, app="tasks", **more):
        options = ("-lINFO", "-s", self.folder / "schedule")
        return self.start("python", "-m", "celery", "-A", app, "beat", *options, ready="beat: Starting", **more)

    def counted(self):
        """How often each transactional bot and task has committed."""
        return Counter(one["effect_id"] for one in self.database.counted.find())

    def progress(self, effects=20):
        target = self.counted().total() + effects
        wait_until(lambda: self.counted().total() >= target, 120, "more effects")

    def assert_once(self, expected):
        wait_until(lambda: self.counted().keys() >= set(expected), 180, "every effect")
        assert self.counted() == Counter(expected)
        assert list(self.database.trigger_effects.find({"state": "failed"})) == []

    @contextmanager
    def load(self, send, pause=0.05):
        """Call `send(number)` during the block, and collect the effect ids that it returns."""
        stop, expected = threading.Event(), []

        def loop():
            for number in count():
                expected.extend(patiently(partial(send, number)))
                if stop.wait(pause):
                    return

        with ThreadPoolExecutor(1) as pool:
            sender = pool.submit(loop)
            try:
                yield expected
            finally:
                stop.set()
                sender.result()


def add_fetch(app):
    """Add a task that may start once an hour for each host."""
    hosts = Limit("site-hosts", rate_limit="1/h", per_key=True).using(key=lambda host: host)
    limits = [hosts, Limit("site-plan", concurrency=5, per_tenant=True)]

    @app.task(name="fetch", base=DurableTask, bind=True, transactional=True, shared=False, limit=limits)
    def fetch(self, _host):
        self.transaction.database.counted.insert_one({"effect_id": self.request.id}, session=self.transaction.session)

    return fetch


def add_tally(app):
    @app.task(name="tally", base=DurableTask, bind=True, transactional=True, shared=False)
    def tally(self):
        self.transaction.database.counted.insert_one({"effect_id": self.request.id}, session=self.transaction.session)

    return tally
