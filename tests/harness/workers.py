"""A worker's report for tests."""

from outbox_core.engine.model.workers import WorkerReport


def report(name="celery@one", **fields):
    defaults = {"queues": ("celery",), "tasks": ("job",), "pool": "prefork", "concurrency": 2, "running": 0}
    return WorkerReport(name=name, **{"worker_id": f"id of {name}", "default_queue": "celery", **defaults, **fields})
