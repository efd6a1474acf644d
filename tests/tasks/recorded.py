"""An app that records what its tasks and signal receivers see. As a script, it makes the calls.

RECORDED is `plain` or `durable`. The plain app never imports the outbox.
"""

import json
import os
import re
from datetime import UTC, datetime, timedelta
from pathlib import Path

from celery import Celery, Task, chord, signals
from celery.app.task import Context
from celery.exceptions import Ignore, Reject
from celery.worker.request import Request

SYSTEM = os.environ["RECORDED"]
LEDGER = Path(f"{SYSTEM}.jsonl")
REQUEST_ATTRIBUTES = (
    "id", "name", "args", "kwargs", "root_id", "parent_id", "group", "group_index", "delivery_info", "reply_to",
    "correlation_id", "argsrepr", "kwargsrepr", "eta", "expires", "time_limits", "ignore_result", "stamps", "hostname",
)  # fmt: skip

app = Celery("recorded", broker=os.environ["RECORDED_URL"], backend=os.environ["RECORDED_URL"])
app.conf.timezone = "Europe/Berlin"
if SYSTEM == "durable":
    from outbox_core import install

    install(app, durable=["*"])


def described(value):
    if isinstance(value, Task):
        return value.name
    if isinstance(value, Context):
        names = {*vars(value), *(name for name in vars(Context) if not callable(getattr(Context, name)))}
        value = {name: getattr(value, name) for name in names if not name.startswith("_") and name != "children"}
    elif isinstance(value, Request):
        value = {name: getattr(value, name) for name in REQUEST_ATTRIBUTES}
    if isinstance(value, dict):
        return {str(name): described(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [described(item) for item in value]
    if isinstance(value, str | datetime | Exception):
        text = value if isinstance(value, str) else repr(value) if isinstance(value, Exception) else value.isoformat()
        text = re.sub(r"\d{4}-\d\d-\d\dT[\d:.]+([+-][\d:]+)?", "<time>", text)
        return re.sub(r"gen\d+@", "gen@", re.sub(r"[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}", "<id>", text))
    return value if isinstance(value, int | None) else type(value).__name__


def record(event, task_id, fields):
    with LEDGER.open("a") as ledger:
        ledger.write(json.dumps([event, task_id, described(fields)]) + "\n")


def receiver(signal, sender, **fields):
    request = fields.get("request") or getattr(sender, "request", None)
    task_id = fields.get("task_id") or fields.get("headers", {}).get("id") or request.id
    if str(task_id).startswith("call-"):
        record(signal.name, task_id, {"sender": sender, **fields})


@signals.before_task_publish.connect
def change(headers, body, properties, **_):
    if headers["id"] == "call-changed":
        body[1]["added"] = "by a receiver"
        headers.update(trace="t-1", timelimit=[300, 200], shadow="renamed", argsrepr="(hidden)")
        del headers["dropped"]
        properties.update(priority=3, app_id="shop")
    elif headers["id"] == "call-hastened":
        headers["eta"] = None


@signals.task_received.connect
def change_request(request, **_):
    if request.id == "call-changed":
        request.request_dict["received"] = True


@signals.task_prerun.connect
def change_arguments(task_id, kwargs, **_):
    if task_id == "call-changed":
        kwargs["before"] = "the run"


for name in dir(signals):
    if "task" in name and not name.startswith(("after_setup", "_")):
        getattr(signals, name).connect(receiver, weak=False)


@app.task(bind=True, name="act", throws=(KeyError,))
def act(self, *args, **_kwargs):
    record("body", self.request.id, self.request)
    errors = {"fail": ValueError("no"), "throw": KeyError("gone"), "ignore": Ignore(), "reject": Reject("bad")}
    what = args[-1] if args else None
    if what in errors:
        raise errors[what]
    if what == "retry" and not self.request.retries:
        raise self.retry(countdown=0.1, exc=OSError("later"))
    if what == "call":
        act.apply_async(task_id="call-child")
    return what


def step(name, *args):
    return act.s(*args).set(task_id=f"call-{name}")


def call_all():
    soon = datetime.now(UTC) + timedelta(seconds=0.2)
    options = {"headers": {"own": 1}, "priority": 2, "shadow": "alias", "time_limit": 60, "soft_time_limit": 50}
    for what in ("plain", "fail", "throw", "ignore", "reject", "retry", "call"):
        step(what, what).delay(named=[1])
    step("options", 1).apply_async(countdown=0.1, expires=600, app_id="shop", **options)
    step("times", 1).apply_async(eta=soon, expires=soon + timedelta(hours=1), ignore_result=True)
    step("expired", 1).apply_async(expires=datetime.now(UTC) - timedelta(seconds=1))
    step("hidden", 1).apply_async(argsrepr="(*)", kwargsrepr="{*}")
    step("changed", 1).apply_async(headers={"dropped": 1})
    step("hastened", 1).apply_async(countdown=3_600)
    stamped = step("stamped", 1)
    stamped.stamp(order=17)
    stamped.delay()
    app.send_task("act", (1,), task_id="call-named")
    (step("first", 1) | step("second", 2)).delay()
    step("linked", 1).apply_async(link=step("link", 2), link_error=step("unused", 3))
    chord([step("member", 1)], step("body", 2)).delay()


if __name__ == "__main__":
    call_all()
