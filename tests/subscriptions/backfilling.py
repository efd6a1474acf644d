"""Helpers for the tests of backfills."""


def expire(kit):
    for name in ("trigger_effects", "runs"):
        kit.outbox.store.database[name].delete_many({})


def publish(kit, *numbers, **fields):
    for n in numbers:
        kit.publish("job", {"n": n}, **{"subject": "a", **fields})


def by_subject(event):
    return event["subject"]
