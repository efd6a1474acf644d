"""The Celery tasks that drain events and run effects."""

from tasks.app import app

drain_tenant = app.tasks["outbox.drain_tenant"]
run_turn = app.tasks["outbox.run_turn"]
run_slice = app.tasks["outbox.run_slice"]
