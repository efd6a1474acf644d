"""The durable tasks of a chaos run on `install(app)`: call them throughout, and judge their outcomes."""

import threading
from collections import Counter
from itertools import cycle

from outbox_core.errors import TransientError
from tests.chaos.calls import paired

TENANT = "default"
COMMITTED = "chaos_committed"
_CALLS = (
    ("sleep", {}),
    ("commit", {}),
    ("retry", {}),
    ("sleep", {"countdown": 3}),
    ("commit", {"ordering_key": "key"}),
)
_PACE_S = 0.4


class TaskCalls:
    """Repeats each call under its id until it is acknowledged."""

    def __init__(self, app, database):
        self._app, self._database = app, database
        self._sent, self._errors = [], []
        self._stop = threading.Event()
        self._thread = threading.Thread(target=self._send, daemon=True)
        database.create_collection(COMMITTED)

    def start(self):
        self._thread.start()

    def stop(self):
        self._stop.set()
        self._thread.join(60)

    def _send(self):
        for number, (name, options) in enumerate(cycle(_CALLS)):
            if self._stop.wait(_PACE_S):
                return
            while not self._call(name, f"{name}-{number}", options):
                self._stop.wait(_PACE_S)

    def _call(self, name, task_id, options):
        try:
            self._app.tasks[name].apply_async(task_id=task_id, **options)
        except TransientError:
            return False
        except Exception as error:  # noqa: BLE001 - it is reported as a finding
            self._errors.append(f"the call {task_id} raised {error!r}")
        else:
            self._sent.append(task_id)
        return True

    def judge(self, found, lines):
        """Repeats of plain tasks are judged together with those of bots."""
        found.violations += self._errors
        rows = {row["_id"]: row for row in self._database["trigger_effects"].find({"tenant_id": TENANT})}
        committed = Counter(one["task_id"] for one in self._database[COMMITTED].find())
        completed = {call.what for call in paired(lines) if call.complete}
        for task_id in self._sent:
            effect_id = f"{TENANT}|#task|{task_id}"
            if rows.get(effect_id, {}).get("outcome") != "delivered" or effect_id not in completed:
                found.violations.append(f"the task {task_id} never succeeded")
            elif task_id.startswith("commit") and committed[task_id] != 1:
                found.violations.append(f"the commit of task {task_id} happened {committed[task_id]} times")
        found.figures["tasks called"] = len(self._sent)
        found.figures["tasks committed"] = committed.total()
