"""Tasks for the tests of unique and debounced calls."""

from datetime import timedelta

from outbox_core.events.transaction import open_transaction
from outbox_core.tasks.store.effects.administered import MongoAdministeredEffects

LEASE = timedelta(seconds=30)


class Site:
    """Defines tasks that record their arguments and return the last one."""

    def __init__(self, app):
        self.app = app
        self.outbox = app.outbox
        self.runs = []

    def task(self, name="sync", during=None, **options):
        def run(task, *args, **_kwargs):
            self.runs.append(args)
            if during:
                during(task, *args)
            return args[-1] if args else None

        return self.app.task(name=name, bind=True, shared=False, **{"unique_key": lambda key, *_: key, **options})(run)

    @property
    def effects(self):
        return self.outbox.tenant("default").part(MongoAdministeredEffects)

    def work(self, tenant="default", queue=""):
        while self.outbox.run_slice(tenant, queue=queue).claimed:
            pass

    def row(self, result):
        return self.effects.get(f"default|#task|{result.id}")

    def claim(self, limit=10):
        return self.effects.claim_due(limit, worker="w", lease=LEASE, queue="celery")

    def transaction(self):
        return open_transaction(self.outbox.tenant("default"), self.outbox.runtime)
