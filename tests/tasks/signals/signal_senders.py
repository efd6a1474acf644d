"""Send signals in every way, and note what each sender is told. A killed sender notes no end."""

import contextvars
from contextlib import contextmanager, suppress
from datetime import timedelta

from outbox_core import AskRefusedError, CallEndedError, InboxFullError, NoReplyYetError
from outbox_core.errors import ContentionError
from tests.tasks.signals.signal_programs import ANONYMOUS, NAMES

_WAYS = {"direct": 6, "batch": 2, "commit": 3, "rollback": 1}


class _RollbackError(Exception):
    pass


def has_signal(text, signal):
    """Return whether a message or a row has a signal, however often its JSON is nested."""
    return f'"{signal}"' in text.replace("\\", "")


class Senders:
    """`sent` has the name and the recipient of each signal. That is a call's id, or "" for the signature."""

    def __init__(self, driver):
        self.driver = driver
        self.dice = driver.dice
        self.ledger = driver.ledger
        self.outbox = driver.outbox
        self.sent = {}

    def repeatable(self):
        return [signal for signal in self.sent if not signal.startswith(ANONYMOUS)]

    def begin(self, how, signal=None, name=None, to=None, group=None):
        """Note the attempt to send a new signal or an earlier one. The signals of a `group` have an order."""
        if signal is None and name is None and self.repeatable() and self.dice.random() < 0.2:
            signal = self.dice.choice(self.repeatable())
        if signal is None:
            signal = f"{self.dice.choice([ANONYMOUS, 'own', 'own'])}-{len(self.sent)}"
            self.sent[signal] = (name or self.dice.choice(NAMES), self.recipient() if to is None else to)
        name, to = self.sent[signal]
        if self.driver.program["has_sql"]:  # A row's place among other signals depends on its millisecond.
            self.driver.kit.advance(timedelta(milliseconds=3))
        began = len(self.ledger.read())
        attempt = {"signal": signal, "name": name, "to": to, "how": how, "began": began, "group": group or began}
        self.ledger.write("sending", **attempt)
        return attempt

    def recipient(self):
        calls = self.driver.calls()
        if self.driver.root == "entity" and (not calls or self.dice.random() < 0.7):
            return ""
        return calls[-1] if self.dice.random() < 0.9 else self.dice.choice(calls)

    def call(self, method, attempt, **options):
        signal, whom = attempt["signal"], attempt["to"] or self.driver.app.tasks["entity"].s(0)
        signal_id = None if signal.startswith(ANONYMOUS) else signal
        return method(whom, attempt["name"], signal, signal_id=signal_id, tenant=self.driver.tenant, **options)

    @contextmanager
    def noting_refusal(self, attempt):
        try:
            yield
        except CallEndedError as error:
            is_stored = attempt["how"] == "ask" and (error.was_delivered or not attempt["to"])
            self.ledger.write("unanswered" if is_stored else "refused", has_ended=True, **attempt)
        except InboxFullError:
            self.ledger.write("full", **attempt)
        except ContentionError:  # It has stalled for longer than it retries.
            self.ledger.write("gave up", **attempt)

    def send(self, name=None, to=None):
        driver = self.driver
        ways = _WAYS | {"sql": 4 * driver.program["has_sql"]}
        how = self.dice.choices(list(ways), list(ways.values()))[0]
        count = {"direct": 1, "batch": self.dice.randint(2, 5)}.get(how, self.dice.choice([1, 1, 3]))
        group, returned = len(self.ledger.read()), []

        def body(session=None):
            returned.clear()
            for _ in range(count):
                attempt = self.begin(how, name=name, to=to, group=group)
                with self.noting_refusal(attempt):
                    assert self.call(self.outbox.signal, attempt, session=session) is not False
                    returned.append(attempt)
            if how == "rollback":
                raise _RollbackError
            if (how == "sql" or (how == "commit" and not driver.is_delivering())) and self.dice.random() < 0.3:
                contextvars.Context().run(driver.wait_and_work)

        with driver.process("sender"), suppress(_RollbackError, ContentionError):
            if how == "direct":
                body()
            elif how == "batch":
                with self.outbox.batch():
                    body()
            elif how == "sql":
                with driver.table.transaction() as session:
                    body(session)
            else:
                self.outbox.run_in_transaction(driver.tenant, body)
            for attempt in returned:
                self.ledger.write("accepted", **attempt)

    def ask(self, repeated=None):
        attempt = self.begin("ask", repeated)
        with self.driver.process("sender"), self.noting_refusal(attempt):
            try:
                attempt["answer"] = ["value", self.call(self.outbox.ask, attempt)]
            except AskRefusedError as error:
                attempt["answer"] = ["error", str(error)]
            except NoReplyYetError:
                pass
            self.ledger.write("accepted" if "answer" in attempt else "unanswered", **attempt)
