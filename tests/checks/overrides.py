"""A task, and an operator's override of its options."""

from tests.checks.installed import installed

OPERATOR = {"by": "operator", "why": "incident"}


def define(app, **options):
    @app.task(name="sync", shared=False, **options)
    def sync(): ...


def override(settings, tenant=None, **options):
    with installed(settings) as app:
        define(app, rate_limit="10/s", concurrency=4, **options)
        return app.outbox.set_limit("sync", tenant, rate_limit="50/s", **OPERATOR)
