"""A task with keys and costs for real workers."""

import os

from outbox_core import Limit
from tests.tasks.limited import note

USERS = Limit("charged-users", rate_limit="100/s", per_key=True)
ACCOUNT = Limit("charged-account", concurrency=4)
HOUR = 360_000
"""The cost that uses an hour of a user's rate."""


def user_of(user, _estimate, _cost):
    if user == "crash":
        os._exit(1)
    return user.lower()


def register(app):
    """Define `ask`, which reports its last argument as its cost."""
    use = USERS.using(key=user_of, cost=lambda _user, estimate, _cost: estimate)

    @app.task(name="ask", bind=True, shared=False, ignore_result=True, limit=[ACCOUNT, use])
    def ask(self, user, _estimate, cost):
        self.report_cost(USERS, cost)
        note(self, user)


def prepared(shop):
    with (shop.folder / "tasks.py").open("a") as module:
        module.write("from tests.tasks import charged\ncharged.register(app)\n")
    register(shop.app)
    (shop.folder / "ledger").touch()
    shop.app.outbox.ensure_schema()
    return shop
