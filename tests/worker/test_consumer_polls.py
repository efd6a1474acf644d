"""The polls of consumers in a worker's pool."""

from contextlib import closing
from types import SimpleNamespace

from outbox_core import Outbox
from outbox_core.worker.service import ConsumerPolls


def test_a_poll_is_repeated_if_its_tenant_has_new_events_while_it_runs(monkeypatch):
    monkeypatch.setattr(ConsumerPolls, "is_wanted", lambda _: True)
    submitted = []
    with closing(Outbox.local()) as outbox:
        polls = ConsumerPolls(outbox, SimpleNamespace(submit=submitted.extend))
        polls.poll("acme", "cache")
        polls.poll("other", "cache")
        polls.wake("acme")
        for call in submitted:
            call.done(None)
    assert [call.args for call in submitted[2:]] == [("acme", "cache")]
