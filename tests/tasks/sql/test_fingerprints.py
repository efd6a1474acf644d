"""Which calls of `run_once` count as the same write."""

import io
from dataclasses import dataclass
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from types import SimpleNamespace
from uuid import UUID

import pytest
from bson import ObjectId
from django.utils.functional import SimpleLazyObject
from psycopg.types.json import Jsonb
from pydantic import BaseModel
from sqlalchemy.orm import Session

from outbox_core import Batch, Limit, Pause
from outbox_core.engine.model.effect import Attributes, StoredCall
from outbox_core.engine.pauses.scopes import PauseKind, Scope
from outbox_core.tasks.sql.fingerprints import Fingerprint

pytestmark = pytest.mark.promise("T04")


@dataclass(slots=True)
class Line:
    amount: float

    def book(self): ...


class Order(BaseModel):
    id: int = 1
    amount: int


def in_a_cycle(number):
    values = [number]
    values.append(values)
    return values


def deeply_nested(number):
    return [[[[[[[[{"lines": Line(number)}]]]]]]]]


VALUES = {
    "int": int,
    "huge int": lambda number: number << 100_000,
    "float": lambda number: number / 3,
    "long text": lambda number: "x" * 5_000 + str(number),
    "long list": lambda number: [0] * 500 + [number],
    "bytes": bytearray,
    "time": lambda number: datetime(2026, 1, number, tzinfo=UTC),
    "decimal": Decimal,
    "uuid": lambda number: UUID(int=number),
    "object id": lambda number: ObjectId(str(number) * 24),
    "set": lambda number: {"a", number},
    "dict with one id": lambda number: {"id": 1, "amount": number},
    "slots": Line,
    "namespace": lambda number: SimpleNamespace(amount=number),
    "pydantic": lambda number: Order(amount=number),
    "adapter": lambda number: Jsonb({"amount": number}),
    "closure": lambda number: lambda: number,
    "default": lambda number: lambda amount=number: amount,
    "partial": lambda number: partial(print, end=number),
    "method": lambda number: Line(number).book,
    "built-in method": lambda number: [number].pop,
    "function": lambda number: (lambda: "credit") if number == 1 else (lambda: "debit"),
    "beside a new session": lambda number: (Session(), number),
    "cycle": in_a_cycle,
    "nested": deeply_nested,
}


@pytest.mark.parametrize("make", VALUES.values(), ids=VALUES)
def test_values_are_compared_by_their_content(make):
    assert Fingerprint(make(1)).matches(Fingerprint(make(1)))
    assert not Fingerprint(make(1)).matches(Fingerprint(make(2)))


def test_the_order_of_keys_does_not_matter():
    assert Fingerprint({"a": 1, 2: 3}).matches(Fingerprint({2: 3, "a": 1}))


def test_an_unreadable_object_matches_only_itself():
    value = object()
    assert Fingerprint(value).matches(Fingerprint(value))
    assert not Fingerprint(object()).matches(Fingerprint(object()))


@pytest.mark.parametrize("value", [io.BytesIO(), iter([1]), (one for one in "a")])
def test_a_file_or_an_iterator_matches_nothing(value):
    assert not Fingerprint(value).matches(Fingerprint(value))


def test_a_lazy_object_is_not_evaluated():
    Fingerprint(SimpleLazyObject(pytest.fail))


@pytest.mark.parametrize(
    ("value", "digest"),
    [
        (Attributes(source="shop", type="order.paid"), "4fe14ae9e906020de29de243fee7c2f1"),
        (Batch(size=2), "89b9b9fc3d06f6729b59ec7e997afe35"),
        (Limit("api", concurrency=2), "746b35652788311c49794b8c14fc208b"),
        (StoredCall(message=b"", retries=0, revoked=False, has_followers=True), "7987df2b640c0e5ea82fe9e0b0a2adb9"),
        (
            Pause(
                scope=Scope(PauseKind.TENANT, "acme", ""),
                at=datetime(2027, 1, 1, tzinfo=UTC),
                by="ada",
                why="test",
                is_automatic=True,
            ),
            "66203cf84b823be1ead8e343eef1a59c",
        ),
    ],
)
def test_the_outboxs_own_objects_keep_the_digests_that_earlier_releases_have_stored(value, digest):
    assert Fingerprint(value).digest == digest
