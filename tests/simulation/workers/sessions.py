"""An application's own client and sessions on the in-memory database, which the in-memory store would refuse."""

from contextlib import ExitStack
from unittest.mock import patch

from pymongo.client_session import TransactionOptions

from outbox_core.engine.mongo import sessions
from outbox_core.local.memory import driver
from outbox_core.local.memory.sessions import NoSessions


class Session(driver.Session):
    """Adds the parts of PyMongo's session that applications use, and that the outbox reads from their sessions."""

    options = None

    def __exit__(self, *_error):
        self.end_session()

    @property
    def _starting_transaction(self):
        return self.in_transaction and self._transaction is None

    def start_transaction(self, write_concern=None):
        super().start_transaction()
        self.options = TransactionOptions(write_concern=write_concern)

    def end_session(self):
        if self.in_transaction:
            self.abort_transaction()


class Client(driver.Client):
    def start_session(self, **_options):
        return Session(self)


def callers_sessions_accepted():
    """Return a context manager in which calls and events can join the transactions of a `Client`."""
    patches = ExitStack()
    patches.enter_context(patch.object(NoSessions, "validate", lambda _self, session: session))
    patches.enter_context(patch.object(sessions, "options_of", lambda session: session.options))
    return patches
