"""The benchmark counts the commands of tasks with and without steps, and skips a peer that is not installed."""

import pytest

from benchmarks.bench import Bench
from benchmarks.cases.steps import beside_temporal, commands
from benchmarks.peers.inside import STEPS
from outbox_core.subscriptions.bots import registry


@pytest.mark.long
@pytest.mark.alone
def test_a_step_costs_one_update_and_a_task_without_steps_pays_nothing(tmp_path, monkeypatch):
    monkeypatch.setattr(registry, "_handlers", dict(registry._handlers))
    figures = commands(Bench(quick=True, rounds=1, cache=tmp_path, scratch=tmp_path)).figures
    assert figures["extra"] <= 0, figures
    writes = [sent["update"] + sent.get("findAndModify", 0) for sent in figures["by_name"].values()]
    claim_and_outcome = 2
    assert list(map(round, writes)) == [claim_and_outcome, claim_and_outcome + STEPS], figures


def test_temporal_is_skipped_with_a_reason_if_its_command_is_missing(tmp_path, monkeypatch, capsys):
    monkeypatch.setenv("PATH", str(tmp_path))
    assert beside_temporal(Bench(quick=True, rounds=1, cache=tmp_path, scratch=tmp_path)).figures == {}
    assert "skipping Temporal: the `temporal` command is not on PATH" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
