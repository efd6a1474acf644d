"""Helpers for the tests of output."""

OPERATOR = {"by": "test", "why": "test"}


def values(app, result, **options):
    return [item.value for item in app.outbox.output(result.id, **options)]


def shown(app, result):
    """Return what a reader displays, who lets each first item replace its part."""
    kept = []
    for offset, item in enumerate(app.outbox.output(result.id), 1):
        assert item.offset == offset
        kept = [one for one in kept if not (item.is_first and one.part == item.part)] + [item]
    return [item.value for item in kept]


def pages(app):
    return app.outbox.store.database["task_output"]
