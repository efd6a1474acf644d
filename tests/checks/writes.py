"""Each way to write to a collection."""

from pymongo import InsertOne

WRITES = {
    "insert_one": lambda rows: rows.insert_one({"n": 1}),
    "insert_many": lambda rows: rows.insert_many([{"n": 1}]),
    "update_one": lambda rows: rows.update_one({}, {"$set": {"n": 1}}, upsert=True),
    "update_many": lambda rows: rows.update_many({}, {"$set": {"n": 1}}, upsert=True),
    "delete_one": lambda rows: rows.delete_one({}),
    "find_one_and_update": lambda rows: rows.find_one_and_update({}, {"$set": {"n": 1}}, upsert=True),
    "bulk_write": lambda rows: rows.bulk_write([InsertOne({"n": 1})]),
    "command": lambda rows: rows.database.command("insert", "rows", documents=[{"n": 1}]),
    "command document": lambda rows: rows.database.command({"findAndModify": "rows", "update": {}, "upsert": True}),
    "$merge": lambda rows: rows.database.aggregate([{"$documents": [{"n": 1}]}, {"$merge": "rows"}]),
    "$out": lambda rows: rows.aggregate([{"$out": "rows"}]),
}
