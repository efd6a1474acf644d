"""`outbox pause bot` and `outbox pause tenant` with a name that nothing has."""

from types import SimpleNamespace

import pytest
from click.testing import CliRunner

from outbox_core.cli import outbox as commands
from outbox_core.cli import pausing
from tests.checks.installed import installed


@pytest.mark.parametrize("kind", ["bot", "tenant"])
@pytest.mark.parametrize(
    ("answer", "options", "is_paused"),
    [(None, [], False), (None, ["--yes"], True), ("n", [], False), ("y", [], True), ("n", ["--yes"], True)],
)
def test_an_unknown_name_needs_confirmation(app_settings, monkeypatch, kind, answer, options, is_paused):
    monkeypatch.setattr(pausing, "_can_ask", lambda: answer is not None)
    with installed(app_settings) as app, monkeypatch.context() as patch:
        patch.setattr(type(app.outbox), "close", lambda _: None)
        words = ["pause", kind, "misspelt", "--why", "incident", *options]
        result = CliRunner().invoke(commands, words, input=answer, obj=SimpleNamespace(app=app))
        assert (result.exit_code == 0, bool(app.outbox.paused())) == (is_paused, is_paused)
        assert "misspelt" in result.stderr
