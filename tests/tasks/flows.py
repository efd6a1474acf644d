"""Helpers for tasks with steps."""

from tests.tasks.canvas.shop import Shop


class Flows(Shop):
    def flow(self, function, **options):
        return self._task(function.__name__, function, **options)

    def do(self, what):
        return self._value(None, what)

    def row(self, result):
        return self.app.outbox.effect(self.effect_id(result.id))

    def result(self, result):
        return self.app.AsyncResult(result.id).get(1)

    def work(self, tenant="default"):
        self.app.outbox.tenant(tenant).effects.unblock()
        super().work(tenant)
