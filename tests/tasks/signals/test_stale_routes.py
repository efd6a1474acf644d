"""A call can end after a page of signals has been routed to it, and before that page is written."""

import pytest

from outbox_core.common.limits import DONE_TTL
from outbox_core.running.moving_signals import _Mover
from outbox_core.tasks.signals.routes import route_key
from outbox_core.tasks.store.results import MongoResults
from outbox_core.testing import OutboxTest

pytestmark = pytest.mark.promise("T13")


def test_the_page_moves_to_the_next_call_together(app, monkeypatch):
    read, alone = [], []

    @app.task(bind=True, name="tasks.cart", shared=False, unique_key=lambda user: user, unique_until="finished")
    def cart(self, _user):
        while signal := self.step.receive("next", "add", timeout=0):
            self.step.run("add", read.append, signal.value)

    move_alone = _Mover._move_alone
    monkeypatch.setattr(_Mover, "_move_alone", lambda self, one: [alone.append(one), move_alone(self, one)])
    outbox = app.outbox
    with OutboxTest(app=app) as kit:
        ended = cart.delay("ann")
        outbox.signal(cart.s("ann"), "add", 5, signal_id="5")
        kit.run_for("1m")
        unique_key = outbox.tenant("default").effects.recipient(ended.id).unique_key
        keys = {route_key("default", unique_key, str(number)): "" for number in range(20)}
        outbox.store.part(MongoResults).swap(keys, ended.id, DONE_TTL)
        with outbox.batch():
            for number in range(20):
                outbox.signal(cart.s("ann"), "add", number, signal_id=str(number))
        kit.run_for("1m")
    assert read == [5, *range(5), *range(6, 20)]
    assert len(alone) <= 2
