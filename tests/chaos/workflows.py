"""The workflows of a chaos run on `install(app)`: start and signal them throughout, and judge their steps."""

import json
import threading
from collections import Counter, defaultdict
from functools import partial
from itertools import count

from outbox_core.errors import TransientError
from tests.chaos.journal import write_line
from tests.chaos.tasks import COMMITTED, TENANT
from tests.oracle.step_checks import signal_violations, step_violations

STEPS = ("charge", "ship")
SIGNALS = ("direct", "in-transaction", "direct-again")
_JOURNAL = "steps"
_PACE_S = 0.5


def note_step(phase, order_id, name, value):
    """Record that a step's function `ran` under a claim, or that a run `saw` a step's result."""
    write_line(_JOURNAL, phase, f"{order_id}|{name}", value)


class Workflows:
    """Repeats each call and signal under its id until it is acknowledged."""

    def __init__(self, app, database, folder):
        self._app = app
        self._database = database
        self._journal = folder / _JOURNAL
        self._signalled = {}
        self._errors = []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._send, daemon=True)

    def start(self):
        self._thread.start()

    def stop(self):
        self._stop.set()
        self._thread.join(60)

    def _send(self):
        for number in count():
            if self._stop.is_set():
                return
            order_id = f"order-{number}"
            self._until_acknowledged(partial(self._app.tasks["order"].apply_async, task_id=order_id))
            self._signalled[order_id] = []
            for value in SIGNALS:
                self._stop.wait(_PACE_S * (number % 3))  # Signals arrive before and after the wait begins.
                self._until_acknowledged(partial(self._signal, order_id, value))
                self._signalled[order_id].append(value)

    def _signal(self, order_id, value):
        outbox = self._app.outbox
        send = partial(outbox.signal, order_id, "item", value, signal_id=value)
        if value == "in-transaction":
            outbox.run_in_transaction(TENANT, lambda _: send())
        else:
            send()

    def _until_acknowledged(self, call):
        while True:
            try:
                call()
            except TransientError:
                self._stop.wait(_PACE_S)
                continue
            except Exception as error:  # noqa: BLE001 - it is reported as a finding
                self._errors.append(f"{call.args or call.keywords} raised {error!r}")
            return

    def judge(self, found, _lines):
        found.violations += self._errors
        noted = defaultdict(list)
        for line in self._journal.read_text("utf-8").splitlines() if self._journal.exists() else ():
            phase, what, value, *_ = json.loads(line)
            noted[phase, what].append(value)
        rows = {row["event_id"]: row for row in self._database["trigger_effects"].find({"bot_id": "order"})}
        committed = Counter(one["task_id"] for one in self._database[COMMITTED].find())
        for order_id in self._signalled:
            violations = self._violations(order_id, rows.get(order_id, {}), noted, committed)
            found.violations += [f"the workflow {order_id}: {violation}" for violation in violations]
        if not self._signalled:
            found.violations.append("no workflow was started")
        found.figures["tasks with steps"] = len(self._signalled)
        found.figures["tasks signalled, times"] = sum(map(len, self._signalled.values()))
        found.figures["tasks repeated a step"] = sum(len(runs) > 1 for key, runs in noted.items() if key[0] == "ran")

    def _violations(self, order_id, row, noted, committed):
        if row.get("outcome") != "delivered":
            yield f"it never finished: {row.get('state')}, {row.get('waits_for')}, {row.get('last_error')}"
            return
        for name in STEPS:
            yield from step_violations(name, noted["ran", f"{order_id}|{name}"], noted["saw", f"{order_id}|{name}"])
        for name in ("reserve", "label"):
            if (writes := committed[f"{order_id}:{name}"]) != 1:
                yield f"{name} was committed {writes} times"
        if (labels := set(noted["saw", f"{order_id}|label"])) != {order_id}:
            yield f"its call returned {labels}"
        yield from signal_violations(self._signalled[order_id], row, noted["saw", f"{order_id}|signals"])
