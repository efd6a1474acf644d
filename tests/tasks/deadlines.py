"""Make deadlines pass, and sweep the late calls."""

from datetime import timedelta

from outbox_core.engine.model.deadlines import DEADLINE_AT
from outbox_core.operations.tasks.sweeping import sweep_tasks

HOUR = timedelta(hours=1)


def effects(app):
    return app.outbox.store.database["trigger_effects"]


def sweep(app, **options):
    return sweep_tasks(app.outbox.store, app.outbox.runtime, **options)


def pass_deadlines(app):
    at = app.outbox.store.maintenance.now() - HOUR
    effects(app).update_many({DEADLINE_AT: {"$exists": True}}, {"$set": {DEADLINE_AT: at}})
