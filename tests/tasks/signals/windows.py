"""Make the limits on signals small."""


def limit_window(monkeypatch, signals):
    for module in ("engine.workflows.steps", "running.moving_signals", "workflows.table"):
        monkeypatch.setattr(f"outbox_core.{module}.MAX_SIGNALS", signals)


def limit_unread(monkeypatch, signals):
    monkeypatch.setattr("outbox_core.tasks.signals.delivering.MAX_UNREAD", signals)
