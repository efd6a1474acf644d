"""Every use of PyMongo's private names, each with its reason. Check these when a new version is released."""

from __future__ import annotations

from typing import Any

from pymongo import UpdateMany, UpdateOne


def statement_of(write: UpdateOne | UpdateMany) -> dict[str, Any]:
    """Return the parts of a bulk update, for the in-memory stand-in. The classes have no public attributes."""
    many = isinstance(write, UpdateMany)
    return {"query": write._filter, "update": write._doc, "many": many, "upsert": bool(write._upsert)}
