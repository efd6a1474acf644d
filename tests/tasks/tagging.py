"""Example tags, and readers of the tags that calls have stored."""

from outbox_core.common.tags import TAGS

USER = {"user": 42}
GIVEN = {"user=42", "^user=42"}
INHERITED = {"user=42"}
EIGHT = {f"key{number}": number for number in range(8)}
INVALID = [
    {**EIGHT, "ninth": 9},
    *({key: 1} for key in ("", "a b", "a=b", "^a", "a\n", "k" * 65, 1)),
    *({"user": value} for value in ("", "v" * 129, None, True, 1.5, ["a"], {"$ne": 1}, 10**200)),
]


def define(app, name, function=lambda *_: None, **options):
    return app.task(name=name, **options)(function)


def documents(app, **query):
    return list(app.outbox.store.database["trigger_effects"].find({"kind": "task", **query}))


def entries(app):
    """Return the entries of the application's calls, by task. The calls of one task must agree."""
    found = {}
    for one in documents(app):
        if not one["bot_id"].startswith("outbox."):
            assert found.setdefault(one["bot_id"], set(one.get(TAGS, ()))) == set(one.get(TAGS, ()))
    return found
