"""The environment of real processes, which share one journal file."""

import os
import signal
import threading
import time
from functools import cached_property

from pymongo import MongoClient

from tests.chaos.bystanders.environment import Environment, Sizes
from tests.chaos.journal import append_line, read_lines
from tests.oracle.bystander_checks import Call, End, History, Period, Start

_ENTRY_TYPES = {entry_type.__name__: entry_type for entry_type in (Call, Start, End, Period)}


class RealEnvironment(Environment):
    def __init__(self, app, folder, **sizes):
        super().__init__(app, Sizes(**sizes))
        self.client_name = "application"
        """Identifies this process's connections to MongoDB."""
        self.errors = []
        """The exceptions that have ended a thread."""
        self._journal = folder / "history"
        self._ending = folder / "ending"
        self._history = History()
        self._offset = 0
        self._lock = threading.Lock()

    @cached_property
    def database(self):
        client = MongoClient(os.environ["OUTBOX_MONGO_URL"], appname=self.client_name)
        return client[os.environ["OUTBOX_MONGO_DB"]]

    def now(self):
        return time.time()

    def sleep(self, seconds):
        time.sleep(seconds)

    def record(self, entry):
        append_line(self._journal, [type(entry).__name__, vars(entry)])

    def history(self):
        with self._lock:
            lines, self._offset = read_lines(self._journal, self._offset)
            for type_name, fields in lines:
                self._history.add(_ENTRY_TYPES[type_name](**fields))
        return self._history

    def begin_ending(self):
        self._ending.touch()

    def is_ending(self):
        return self._ending.exists()

    def start_thread(self, function):
        def run():
            try:
                function()
            except Exception as error:
                self.errors.append(f"a thread that sends calls raised {error!r}")
                raise

        thread = threading.Thread(target=run, daemon=True)
        thread.start()
        return thread

    def crash(self):
        os.kill(os.getpid(), signal.SIGKILL)
