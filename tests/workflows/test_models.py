"""A step with a `result_type` gives back what its function returned, or fails in its first run."""

import json
import math
import re
import threading
from collections import deque
from copy import copy
from dataclasses import dataclass, field
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum, StrEnum
from functools import partial
from ipaddress import IPv4Address
from itertools import count
from pathlib import Path
from typing import Annotated, Any, Generic, Literal, NamedTuple, TypeVar
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import pytest
from bson import ObjectId
from dateutil import tz
from hypothesis import given, settings
from hypothesis import strategies as st
from pydantic import (
    AfterValidator,
    AliasChoices,
    AliasPath,
    BaseModel,
    ConfigDict,
    Field,
    HttpUrl,
    Json,
    PrivateAttr,
    RootModel,
    SecretStr,
    computed_field,
    create_model,
    model_validator,
)

from outbox_core import InvalidInputError, install
from outbox_core.common.limits import Limits
from outbox_core.tasks.serialization import encode_message
from outbox_core.workflows.models import ResultType
from outbox_core.workflows.outcomes import decode_result

pytestmark = pytest.mark.promise("T31")

T = TypeVar("T")


class Size(Enum):
    SMALL = 1
    LARGE = "large"


class Plan(StrEnum):
    FREE = "free"


class Point(NamedTuple):
    x: float
    y: bytes


@dataclass
class Parcel:
    weight: float
    sent: date | None = None


class Cat(BaseModel, frozen=True):
    kind: Literal["cat"] = "cat"
    lives: int = 9


class Dog(BaseModel, frozen=True):
    kind: Literal["dog"] = "dog"
    name: str = ""


CATS = st.just(Cat()) | st.builds(Cat, lives=st.integers(0, 9))
DOGS = st.just(Dog()) | st.builds(Dog, name=st.text(max_size=3))
SCALARS = [
    (bool, st.booleans()),
    (int, st.integers()),
    (float, st.floats()),
    (str, st.text(max_size=5) | st.sampled_from(["1", "2030-01-02", "NaN"])),
    (bytes, st.binary(max_size=5)),
    (Decimal, st.decimals(allow_nan=False, allow_infinity=False)),
    (UUID, st.uuids()),
    (datetime, st.datetimes(timezones=st.sampled_from([None, UTC, ZoneInfo("Europe/Berlin")]))),
    (date, st.dates()),
    (time, st.times()),
    (timedelta, st.timedeltas(timedelta(days=-9_999), timedelta(days=9_999))),
    (Path, st.sampled_from([Path("a/b"), Path("/")])),
]
ANYTHING = st.recursive(
    st.one_of(st.none(), *(values for _, values in SCALARS)),
    lambda inner: (
        st.lists(inner, max_size=2)
        | st.tuples(inner, inner)
        | st.sets(st.integers(), max_size=2)
        | st.dictionaries(st.text(max_size=2) | st.integers(), inner, max_size=2)
    ),
    max_leaves=4,
)
OTHERS = [
    (Any, ANYTHING),
    (Size, st.sampled_from(Size)),
    (Plan, st.sampled_from(Plan)),
    (IPv4Address, st.ip_addresses(v=4)),
    (HttpUrl, st.just(HttpUrl("https://example.com/a"))),
    (Point, st.builds(Point, st.floats(), st.binary(max_size=3))),
    (Parcel, st.builds(Parcel, st.floats(), st.none() | st.dates())),
    (frozenset[bytes], st.frozensets(st.binary(max_size=2), max_size=2)),
    (Cat | Dog, CATS | DOGS),
    (Annotated[Cat | Dog, Field(discriminator="kind")], CATS | DOGS),
]
ALIASES = [
    lambda _name: {},
    lambda name: {"alias": name.upper()},
    lambda name: {"validation_alias": f"in_{name}"},
    lambda name: {"serialization_alias": f"out_{name}"},
    lambda name: {"validation_alias": AliasPath(f"in_{name}", 0), "serialization_alias": f"out_{name}"},
    lambda name: {"validation_alias": AliasChoices(f"in_{name}", name.upper())},
]


@st.composite
def kinds(draw, depth=2):
    """Draw a type, and a strategy for its values."""
    shape = draw(st.sampled_from(["scalar", "other", "union", *(["list", "dict", "model", "model"] if depth else [])]))
    if shape in {"scalar", "other"}:
        return draw(st.sampled_from(SCALARS if shape == "scalar" else OTHERS))
    if shape == "union":
        (first, firsts), (second, seconds) = draw(st.tuples(*[st.sampled_from(SCALARS)] * 2))
        return first | second | None, firsts | seconds | st.none()
    if shape == "model":
        return draw(models(depth - 1))
    kind, values = draw(kinds(depth - 1))
    if shape == "dict":
        key, keys = draw(st.sampled_from([one for one in SCALARS if one[0] is not float]))
        return dict[key, kind], st.dictionaries(keys, values, max_size=2)
    lists = st.lists(values, max_size=2)
    return draw(
        st.sampled_from([(list[kind], lists), (tuple[kind, ...], lists.map(tuple)), (deque[kind], lists.map(deque))])
    )


@st.composite
def models(draw, depth=2):
    fields, required, optional = {}, {}, {}
    for name in "abc"[: draw(st.integers(1, 3))]:
        kind, values = draw(kinds(depth))
        options = draw(st.sampled_from(ALIASES))(name)
        has_default = draw(st.booleans())
        default = {"default_factory": partial(copy, draw(values))} if has_default else {}
        fields[name] = (kind, Field(**options, **default))
        (optional if has_default else required)[name] = values
    config = ConfigDict(strict=draw(st.booleans()), extra=draw(st.sampled_from(["ignore", "forbid", "allow"])))
    model = create_model("Drawn", __config__=config, **fields)
    chosen = st.fixed_dictionaries(required, optional=optional)
    return model, chosen.map(lambda values: model.model_validate(values, by_name=True, by_alias=False))


def described(value):
    """Return a form in which NaN equals itself, and a model differs if other fields are set."""
    if isinstance(value, BaseModel):
        return type(value), value.model_fields_set, described(vars(value)), described(value.model_extra)
    if isinstance(value, Parcel):
        return Parcel, described(vars(value))
    if isinstance(value, dict):
        return {key: described(item) for key, item in value.items()}
    if isinstance(value, list | tuple | deque):
        return type(value), [described(item) for item in value]
    if isinstance(value, frozenset):
        return {item: described(item) for item in value}
    if isinstance(value, datetime):
        value = value.isoformat(), getattr(value.tzinfo, "key", None)
    return "not a number" if isinstance(value, float) and math.isnan(value) else value


def check_round_trip(kind, value):
    stored, notes = ResultType(kind).dump("make", value)
    text = encode_message({"args": [stored], "kwargs": {"result_type": notes}}, "json", 1_000_000)
    assert described(ResultType(kind).load("make", *decode_result(None, "json", text))) == described(value)


@settings(max_examples=30)
@given(st.data())
def test_a_model_comes_back_equal(data):
    kind, values = data.draw(models(depth=1))
    check_round_trip(kind, data.draw(values))


@pytest.mark.long
@settings(max_examples=1_000)
@given(st.data())
def test_a_nested_value_of_any_type_comes_back_equal(data):
    kind, values = data.draw(kinds(depth=3))
    check_round_trip(kind, data.draw(values))


class Change(BaseModel):
    name: str | None = None
    newsletter: bool = False
    request_id: UUID = Field(default_factory=uuid4)


class Scan(BaseModel):
    image: bytes
    mean: float | None = None
    changes: list[Change] = []


class Careless(BaseModel):
    name: str = None
    request_id: UUID = Field(default_factory=uuid4)


class Either(BaseModel):
    card: str | None = None
    iban: str | None = None

    @model_validator(mode="after")
    def has_one(self):
        assert len(self.model_fields_set) == 1
        return self


class Changes(RootModel[list[Change]]):
    def __iter__(self):
        return iter(self.root)


class Page(BaseModel, Generic[T], extra="allow"):
    item: T
    raw: Json[list[int]] = "[]"
    _lock = PrivateAttr(default_factory=threading.Lock)

    @computed_field
    def size(self) -> int:
        return len(self.raw)


class Document(BaseModel, arbitrary_types_allowed=True):
    id: ObjectId = Field(alias="_id")


class Special(Change):
    discount: int = 5


class Twin(Change):
    pass


class Private(BaseModel):
    _note: str = ""
    _seen: list[str] = PrivateAttr(default_factory=list)


class Login(BaseModel):
    token: SecretStr


class Price(BaseModel):
    cents: Annotated[int, AfterValidator(lambda euros: euros * 100)]


@pytest.fixture
def run(app, kit):
    """Run a step and a sleep, and return the result and what the step gave in each run."""
    install(app, durable=["*"])
    numbers = count()

    def run(kind, value, **options):
        seen = []

        def make(self):
            seen.append(self.step.using(result_type=kind).run("make", lambda: value))
            self.step.sleep("rest", "1h")

        result = type(app).task(app, make, name=f"make{next(numbers)}", bind=True, shared=False, **options).delay()
        kit.run_to_the_end()
        return result, seen

    return run


@pytest.mark.parametrize("serializer", ["json", "pickle"])
@pytest.mark.parametrize(
    "value",
    [
        Change(name="Ann"),
        Scan(image=b"\x89PNG", mean=math.nan, changes=[Change(), Change(newsletter=False)]),
        Scan(image=b"text", mean=-math.inf),
        Careless(),
        RootModel[frozenset[Cat]]({Cat(), Cat(lives=1)}),
        Either(card=None),
        Changes([Change(name=None)]),
        Page[Change](item=Change(), raw="[1]", since=date(2030, 1, 2)),
        Document(_id=ObjectId("0" * 24)),
    ],
    ids=lambda value: type(value).__name__,
)
def test_every_run_gets_an_equal_value_with_the_same_fields_set(app, run, value, serializer):
    app.conf.accept_content = ["json", "pickle"]
    result, seen = run(type(value), value, serializer=serializer)
    assert (result.result, list(map(described, seen))) == (None, [described(value)] * 2)


def test_a_time_in_a_repeated_hour_is_stored(run):
    moment = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=ZoneInfo("Europe/Berlin"))
    assert [one.isoformat() for one in run(datetime, moment)[1]] == ["2030-10-27T02:30:00+01:00"] * 2


def test_a_time_keeps_its_zone(run):
    moment = datetime(2030, 3, 30, 9, tzinfo=ZoneInfo("Europe/Berlin"))
    seen = run(Page[datetime], Page[datetime](item=moment))[1]
    assert [(one.item + timedelta(days=1)).isoformat() for one in seen] == ["2030-03-31T09:00:00+02:00"] * 2


def test_a_default_factory_does_not_decide_the_value_in_a_later_run():
    today = date(2030, 1, 2)

    @dataclass
    class Label:
        note: str = None
        printed: str = field(default_factory=lambda: f"on {today}")

    class Report(BaseModel, frozen=True):
        note: str = None
        label: Label = Label()
        day: date = Field(default_factory=lambda: today)
        month: int = Field(default_factory=lambda: today.month, exclude=True)
        token: str = Field(default_factory=lambda: "hunter2", exclude=True)
        errors: list[str] = Field(default_factory=list, exclude=True)
        roles: list[str] = Field(default_factory=lambda: ["reader"], exclude=True)
        _day: date = PrivateAttr(default_factory=lambda: today)
        _seen: list[str] = PrivateAttr(default_factory=list)

    report = Report(label=Label())
    stored, notes = ResultType(Report).dump("make", report)
    text = encode_message({"args": [stored], "kwargs": {"result_type": notes}}, "json", 1_000_000)
    today = date(2030, 2, 3)
    loaded = ResultType(Report).load("make", *decode_result(None, "json", text))
    assert (loaded, loaded.model_fields_set) == (report, {"label"})
    assert "hunter2" not in text


class Stamped(BaseModel):
    stamp: str = Field(default_factory=lambda: f"in {datetime.now(UTC).year // 1_000}000s", exclude=True)


class Dated(BaseModel):
    days: list[date] = Field(default_factory=lambda: [datetime.now(UTC).date()], exclude=True)


def with_seen():
    private = Private()
    private._seen.append("hunter2")
    return private


def with_note():
    private = Private()
    private._note = "hunter2"
    return private


@pytest.mark.parametrize(
    ("kind", "value", "place"),
    [
        (Change, Special(), "the value"),
        (Change | Twin, Twin(), "the value"),
        (dict[str, Any], {"hunter2": Change()}, "the value"),
        (list[Any], [Plan.FREE], "the value"),
        (dict[Any, int], {Plan.FREE: 1}, "the value"),
        (str | Plan, Plan.FREE, "the value"),
        (datetime, datetime(2030, 3, 30, tzinfo=tz.gettz("Europe/Berlin")), "the value"),
        (Private, with_note(), "_note"),
        (Private, with_seen(), "_seen"),
        (Stamped, Stamped(), "stamp"),
        (Dated, Dated(), "days"),
        (list[Login], [Login.model_validate({"token": "hunter2"})], "token"),
        (Price, Price(cents=2), "cents"),
        # Only pydantic's JSON can hold a set of models, and only its Python form can hold NaN.
        (tuple[set[Cat], float | None], ({Cat()}, math.nan), "the value"),
    ],
)
def test_what_cannot_come_back_equal_is_refused_in_the_first_run(run, kind, value, place):
    result, seen = run(kind, value)
    assert (type(result.result), seen) == (InvalidInputError, [])
    assert f"({place} differs)" in str(result.result)
    assert "hunter2" not in str(result.result)


@pytest.mark.parametrize(
    ("kind", "value", "cause"),
    [
        (int | Size, Size.SMALL, "int | Enum"),
        (str | HttpUrl, HttpUrl("https://example.com"), "str | HttpUrl"),
        (re.Pattern, re.compile("a", re.IGNORECASE), "a pattern's flags"),
    ],
)
def test_the_refusal_of_a_valid_value_names_its_cause(kind, value, cause):
    with pytest.raises(InvalidInputError, match=re.escape(cause)):
        ResultType(kind).dump("make", value)


def test_notes_do_not_count_toward_a_lowered_limit_on_a_result(run, monkeypatch):
    monkeypatch.setattr(Limits, "allows_large_calls", False)
    fitting = [Dog()] * (256 * 1024 // len('{"kind":"dog","name":""},') - 1)
    assert run(list[Dog], fitting)[1] == [fitting] * 2
    assert str(run(list[Dog], [*fitting, Dog(), Dog()])[0].result).endswith("; return an id instead")


def test_an_undo_and_release_080_read_every_field_as_json():
    change = Change(name="Ann")
    assert ResultType(Change).dump("read", change)[0] == json.loads(change.model_dump_json())


class Camel(BaseModel):
    lock_secs: int = Field(0, alias="lockSecs")
    image: bytes = b""


def test_a_value_that_release_080_stored_still_loads():
    text = '{"args":[{"lockSecs":60,"image":"text"}],"kwargs":{}}'
    assert ResultType(Camel).load("read", *decode_result(None, "json", text)) == Camel(lockSecs=60, image=b"text")


@pytest.mark.parametrize("value", [Change(), [Parcel(1.0)], {1}], ids=["model", "dataclass", "set"])
def test_the_error_for_a_value_that_needs_a_type_names_the_option(run, value):
    assert "result_type=" in str(run(None, value)[0].result)
    assert "result_type=" not in str(run(None, "x" * 300_000)[0].result)
