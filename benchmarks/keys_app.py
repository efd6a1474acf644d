"""`everyday_app` with tasks that have keys, costs and several limits.

The sender's mode is the name of a task, a user and a host. In the mode `override`, it overrides a tenant's limit.
"""

from __future__ import annotations

import os
from typing import Any

from celery.signals import worker_ready

from benchmarks.everyday_app import Job, app, base, main, record, work
from outbox_core import Limit

ACCOUNT_RATE = 50
KEY_RATE = 10
TOKEN_RATE = 10_000
TRUE_COST = 500
ESTIMATED_COST = 4 * TRUE_COST
TEMPLATE = "template"
"""The user whose stored documents are copied."""

ACCOUNT = Limit("bench-account", rate_limit=ACCOUNT_RATE)
USERS = Limit("bench-users", rate_limit=KEY_RATE, concurrency=3, per_key=True)
HOSTS = Limit("bench-hosts", rate_limit=KEY_RATE, per_key=True)
HOURLY = Limit("bench-hourly", rate_limit="1/h", per_key=True)
SINGLE = Limit("bench-single", concurrency=1, per_key=True, until="finished")
TOKENS = Limit("bench-tokens", rate_limit=TOKEN_RATE)
PLANS = Limit("bench-plans", rate_limit=10, per_tenant=True)


def _user(_number: int, _seconds: float, user: str, _host: str) -> str:
    return user


def _host(_number: int, _seconds: float, _user: str, host: str) -> str:
    return host


def _work(number: int, seconds: float, _user: str, _host: str) -> None:
    work(number, seconds)


def _report(self: Any, number: int, seconds: float, _user: str, _host: str) -> None:  # noqa: ANN401 - a task
    work(number, seconds)
    self.report_cost(TOKENS, TRUE_COST)


def _keep_permit(self: Any, number: int, seconds: float, user: str, _host: str) -> None:  # noqa: ANN401 - a task
    work(number, seconds)
    if user == TEMPLATE:
        raise self.retry(countdown=3_600)


def _record_ready(**_: object) -> None:
    record("ready", os.getpid())


def _define_tasks() -> None:
    limits = {
        "account": ACCOUNT,
        "user": USERS.using(key=_user),
        "account-user": [ACCOUNT, USERS.using(key=_user)],
        "user-host": [USERS.using(key=_user), HOSTS.using(key=_host)],
        "hourly": HOURLY.using(key=_user),
        "plan": PLANS,
    }
    for name, limit in limits.items():
        app.task(_work, name=name, shared=False, base=base, limit=limit)
    app.task(_keep_permit, name="single", shared=False, base=base, bind=True, limit=SINGLE.using(key=_user))
    app.task(_report, name="tokens", shared=False, base=base, bind=True, limit=TOKENS.using(cost=ESTIMATED_COST))


def _send(_system: str, mode: str, jobs: list[Job]) -> None:
    (job,) = jobs
    if mode == "override":
        app.outbox.set_limit(PLANS.name, job.tenant, rate_limit=50, by="billing", why="a larger plan")
        return
    task, user, host = mode.format(number=job.number).split()
    app.tasks[task].delay(job.number, job.seconds, user, host)


if base is not None:
    _define_tasks()
    worker_ready.connect(_record_ready)

if __name__ == "__main__":
    main(_send)
