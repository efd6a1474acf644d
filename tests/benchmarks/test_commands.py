"""The benchmark counts the commands of a real worker."""

from __future__ import annotations

from typing import TYPE_CHECKING

import pytest

from benchmarks.cases.commands import counted
from benchmarks.outbox_contestant import OutboxContestant
from benchmarks.rounds import Running, Tally
from outbox_core.subscriptions.bots import registry

if TYPE_CHECKING:
    from pathlib import Path

pytestmark = pytest.mark.soak


@pytest.fixture(autouse=True)
def _own_bots(monkeypatch: pytest.MonkeyPatch) -> None:
    """The benchmark's bot is known to no test after this one."""
    monkeypatch.setattr(registry, "_handlers", dict(registry._handlers))


def test_an_effect_appended_in_bulk_costs_less_than_one_command(tmp_path: Path) -> None:
    untimed = {"claim_ahead": "1s", "settle_interval": "1s"}  # Otherwise batch sizes depend on the machine.
    contestant = OutboxContestant(name="outbox", beat=False, limits=untimed)
    with contestant.deploy(tmp_path, tmp_path, processes=1) as deployment:
        one = Running("outbox", deployment, tmp_path, Tally(tmp_path / "ledger"))
        figures = counted(one, deployment, 1_000).figures
        assert one.check() == ""
    assert 0 < figures["full"]["total"] < 1, figures
