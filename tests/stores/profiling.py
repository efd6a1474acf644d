"""What MongoDB examined for a query, from its own profiler."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

from pymongo.database import Database

from tests.harness.on_mongo import MongoHarness


def examined(harness: MongoHarness, call: Callable[[], object]) -> Sequence[dict[str, Any]]:
    """Return what the server noted down of each command that read a collection; none went without an index."""
    found: list[dict[str, Any]] = []
    with profiled(harness.database, found):
        call()
    read = [one for one in found if one.get("planSummary")]
    assert read
    assert not [one["planSummary"] for one in read if "COLLSCAN" in one["planSummary"]]
    assert not [one["planSummary"] for one in read if one.get("hasSortStage")]
    return read


@contextmanager
def profiled(database: Database[dict[str, Any]], found: list[dict[str, Any]]) -> Iterator[None]:
    """Collect what the server notes down of each operation of the block."""
    database.command("profile", 2)
    try:
        yield
    finally:
        database.command("profile", 0)
        found.extend(database["system.profile"].find({"ns": {"$not": {"$regex": "system.profile"}}}))
        database.drop_collection("system.profile")


def stages(plan: dict[str, Any]) -> list[str]:
    """Return the names of a plan's stages."""
    inner = [plan["inputStage"]] if "inputStage" in plan else plan.get("inputStages", [])
    return [plan["stage"], *(name for stage in inner for name in stages(stage))]
