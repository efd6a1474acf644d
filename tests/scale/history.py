"""Fill a database with copies of documents that the product has stored."""

from datetime import datetime, timedelta

from outbox_core.engine.model.matches import call_id_of
from tests.scale.shop import COPIED

_SPACING = timedelta(milliseconds=10)
_DEFAULT = {"_id": "default"}


def read_samples(database):
    names = set(database.list_collection_names()) - {"schema_versions"}
    return {name: documents for name in names if (documents := list(database[name].find()))}


def fill(database, samples, size):
    """Store the samples, with `size` finished, scheduled and waiting tasks, events, and tenants with a subscription."""
    launch_ids = [run["_id"] for run in samples["runs"] if COPIED in run["_id"]]
    for name, documents in samples.items():
        originals = [one for one in documents if COPIED in str(one) and "tenant_id" in one]
        copies = [_copy(one, number, launch_ids) for number in range(1, size) for one in originals]
        database[name].insert_many([*documents, *copies])
    _record_as_drained(database, size - 1)


def _copy(document, number, launch_ids):
    label = f"copy-{number:05}"
    texts = {call_id_of(one): call_id_of(one.replace(COPIED, label)) for one in launch_ids}
    texts[COPIED] = label

    def changed(value, field=""):
        match value:
            case dict():
                return {name: changed(member, name) for name, member in value.items()}
            case list():
                return list(map(changed, value))
            case datetime():
                return value + number * _SPACING
            case int() if value and field == "seq" and document["tenant_id"] == "default":
                return value + number
            case str():
                for old, new in texts.items():
                    value = value.replace(old, new)
        return value

    return changed(document)


def _record_as_drained(database, count):
    """Give each of the default tenant's copied events an entry in the journal."""
    entries = database["trigger_cursors"].find_one(_DEFAULT)["journal"]
    for _ in range(count):
        previous = entries[-1]
        seq = previous["last_seq"] + 1
        ids = {"_id": f"default|{seq:032}", "entry_id": f"{seq:032}", "follows": previous["entry_id"]}
        entries.append({**previous, **ids, "first_seq": seq, "last_seq": seq})
    last = entries.pop()
    database["drain_journal"].insert_many(entries)
    cursor = {"seq": last["last_seq"], "entry_id": last["entry_id"], "journal": [last], "journal_items": 1}
    database["trigger_cursors"].update_one(_DEFAULT, {"$set": cursor})
    database["event_sequences"].update_one(_DEFAULT, {"$set": {"last_seq": last["last_seq"]}})
