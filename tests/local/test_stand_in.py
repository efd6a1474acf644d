"""The in-memory stand-in answers as MongoDB does, and refuses what it does not implement."""

import random
import re
from datetime import UTC, datetime, timedelta

import pytest
from pymongo.errors import OperationFailure

from outbox_core.engine.mongo.errors import is_contention
from outbox_core.local.memory.filters import matching
from outbox_core.local.memory.scans import Wanted, scan
from outbox_core.local.memory.tables import Table

pytestmark = pytest.mark.quick

DAY = datetime(2030, 1, 2, tzinfo=UTC)
VALUES = [None, 0, 2, 2.5, "", "a", "b", True, DAY, [], ["a", 2], {"k": 1}]
DOCUMENTS = [{"_id": "missing"}, *({"_id": f"v{at:02}", "v": value} for at, value in enumerate(VALUES))]
CONDITIONS = [
    *VALUES,
    *({name: value} for name in ("$gt", "$lte", "$ne") for value in (None, 2, "a", DAY)),
    {"$in": ["a", None]},
    {"$in": ["a", "b"]},
    {"$nin": ["a", 0]},
    {"$not": {"$gt": ""}},
    {"$exists": True},
    {"$type": "date"},
    {"$elemMatch": {"$in": ["a"]}},
    {"$regex": "^a"},
    {"$regex": "^a\\z"},
]
EXPRESSIONS = [
    *({name: ["$v", value]} for name in ("$eq", "$gt", "$lte", "$max", "$min") for value in (None, 2, "a", DAY)),
    {"$cond": ["$v", "yes", "$$REMOVE"]},
    {"$ifNull": ["$v", "none"]},
    {"$in": ["$v", [None, 2, "a"]]},
    {"$type": "$v"},
    {"$isNumber": "$v"},
    {"$convert": {"input": "$v", "to": "long", "onError": -1, "onNull": -2}},
    {"nested": "$v.k"},
    {"$bsonSize": "$$ROOT"},
    {"$bsonSize": "$absent"},
    {"$let": {"vars": {"one": "$v"}, "in": {"$type": "$$one"}}},
    {"$let": {"vars": {"one": 1, "two": 2}, "in": {"$let": {"vars": {"one": "$v"}, "in": ["$$one", "$$two"]}}}},
    {"$in": ["$$ROOT", {"$literal": [DOCUMENTS[3], DOCUMENTS[-1], {"v": 0, "_id": "v01"}]}]},
]


@pytest.fixture
def collections(twin, mongo_harness):
    both = [harness.store.database["values"] for harness in (twin, mongo_harness)]
    for collection in both:
        collection.insert_many(DOCUMENTS)
    yield both
    both[1].drop()


def test_filters_match_the_same_documents(collections):
    for condition in CONDITIONS:
        in_memory, on_mongo = (list(one.find({"v": condition}).sort("_id")) for one in collections)
        assert in_memory == on_mongo, condition


def test_expressions_have_the_same_values(collections):
    for expression in EXPRESSIONS:
        pipeline = [{"$sort": {"_id": 1}}, {"$project": {"value": {"$ifNull": [expression, "$$REMOVE"]}}}]
        in_memory, on_mongo = (list(one.aggregate(pipeline)) for one in collections)
        assert in_memory == on_mongo, expression


def test_several_ranges_of_ids_match_the_same_documents(collections):
    ranges = [{"_id": {"$gt": low, "$lt": high}} for low, high in (("v05", "v08"), ("v00", "v02"), ("v06", "v09"))]
    in_memory, on_mongo = (list(one.find({"$or": ranges, "v": {"$ne": True}}).sort("_id")) for one in collections)
    assert in_memory == on_mongo != []


@pytest.mark.parametrize("item", [{"k": "ab"}, {"k": {"$regex": "^a"}}, {"$elemMatch": {"$in": ["ab"]}}])
def test_the_same_items_are_pulled_from_an_array(collections, item):
    for collection in collections:
        collection.insert_one({"_id": "items", "v": ["ab", {"k": "ab", "n": 1}, {"k": "b"}, [1, "ab"], [1, "b"]]})
        assert collection.update_many({"v": {"$elemMatch": item}}, {"$pull": {"v": item}}).modified_count == 1
    in_memory, on_mongo = (list(one.find().sort("_id")) for one in collections)
    assert in_memory == on_mongo


def test_an_update_keeps_the_same_maximum(collections):
    for collection in collections:
        collection.update_many({}, {"$max": {"v": 1}})
    in_memory, on_mongo = (list(one.find().sort("_id")) for one in collections)
    assert in_memory == on_mongo


def test_a_lookup_joins_by_each_item_of_an_array(collections):
    join = {"from": "values", "localField": "v", "foreignField": "v", "as": "joined"}
    pipeline = [{"$match": {"_id": {"$in": ["v02", "v10"]}}}, {"$lookup": join}, {"$project": {"ids": "$joined._id"}}]
    in_memory, on_mongo = (list(one.aggregate(pipeline)) for one in collections)
    assert in_memory == on_mongo


def test_a_transaction_cannot_overwrite_what_has_changed_since_its_snapshot(collections):
    for collection in collections:
        with collection.database.client.start_session() as session:
            session.start_transaction()
            assert collection.find_one({"_id": "v01"}, session=session)["v"] == 0
            collection.update_one({"_id": "v01"}, {"$inc": {"v": 1}})
            with pytest.raises(OperationFailure) as caught:
                collection.update_one({"_id": "v01"}, {"$inc": {"v": 1}}, session=session)
        assert is_contention(caught.value)


def test_only_the_documents_in_a_ttl_index_expire(twin):
    for state in ("done", "pending"):
        twin.put_raw("trigger_effects", {"_id": state, "state": state, "done_at": twin.now()})
    twin.advance(timedelta(days=8))
    twin.expire_now()
    assert [effect["_id"] for effect in twin.raw("trigger_effects")] == ["pending"]


@pytest.mark.parametrize(
    "use",
    [
        lambda values: list(values.find({"v": {"$size": 1}})),
        lambda values: list(values.find({"$where": "true"})),
        lambda values: values.aggregate([{"$unwind": "$v"}]),
        lambda values: values.aggregate([{"$set": {"v": {"$toUpper": "$v"}}}]),
        lambda values: values.update_many({}, {"$addToSet": {"v": 1}}),
        lambda values: values.database.command("collStats"),
    ],
)
def test_what_is_not_implemented_raises(twin, use):
    values = twin.store.database["values"]
    values.insert_one({"_id": "one", "v": "a"})
    with pytest.raises(NotImplementedError):
        use(values)


@pytest.mark.parametrize("condition", [re.compile("^b"), {"$in": [re.compile("^b")]}, {"$regex": re.compile("^b")}])
def test_a_pattern_matches_although_it_was_not_encoded(condition):
    assert [one["v"] for one in matching(DOCUMENTS, {"v": condition}, {})] == ["b"]


@pytest.mark.parametrize("direction", [1, -1])
@pytest.mark.parametrize("limit", [None, 3])
def test_a_view_gives_the_same_documents_as_a_full_read(direction, limit):
    choose = random.Random(1).choice  # noqa: S311 - repeatable inputs
    times = [datetime(2030, 1, day, tzinfo=UTC) for day in range(1, 6)]
    table = Table()
    for _ in range(150):
        key = choose(range(30))
        table[key] = {"_id": key, "state": choose("aab"), "rank": choose([0, 1]), "at": choose([*times, None, "x"])}
        table.pop(choose(range(90)))
        now = choose(times)
        due = choose([{"at": {"$lte": now}}, {"at": {"$lt": now}}, {"$expr": {"$lte": ["$at", "$$NOW"]}}])
        query = {"state": "a", "_id": {"$ne": key}, **due}
        wanted = Wanted([("rank", direction), ("at", direction)], limit)
        expected = wanted.among(matching(table.values(), query, {"NOW": now}))
        assert scan(table, query, wanted, {"NOW": now}) == expected
