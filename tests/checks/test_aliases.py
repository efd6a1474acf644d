"""Subscribers whose pydantic models have aliases."""

import pytest
from pydantic import BaseModel, ConfigDict, Field

from outbox_core import Match
from outbox_core.testing import OutboxTest
from tests.checks.installed import installed


class Line(BaseModel):
    unit_price: int = Field(0, alias="unitPrice")


class LineByName(Line):
    model_config = ConfigDict(populate_by_name=True)


def deliver(line_class, line, *, is_async=False):
    """Return the prices that a subscriber has seen, and its call's error."""
    seen = []

    class Order(BaseModel):
        lines: list[line_class]

    class Placed(BaseModel):
        data: Order

    def bill(event: Placed):
        seen.append(event.data.lines[0].unit_price)

    async def bill_async(event: Placed):
        bill(event)

    with installed(None) as app:
        register = app.task(name="bill", on=Match(types=["placed"]), pydantic=True, shared=False)
        register(bill_async if is_async else bill)
        with OutboxTest(app=app, bots={}) as kit:
            kit.publish("placed", {"lines": [line]})
            return seen, "".join(effect.error for effect in kit.drain_and_run_all())


@pytest.mark.parametrize("is_async", [False, True])
def test_a_published_model_is_read_by_its_field_names(is_async):
    assert deliver(Line, Line(unitPrice=5), is_async=is_async) == ([5], "")


@pytest.mark.parametrize(
    ("line_class", "line", "price"),
    [
        (LineByName, LineByName(unitPrice=5), 5),
        (Line, {"unitPrice": 5}, 5),
        (Line, {"unitPrice": 5, "unit_price": 6}, 5),
        (Line, {}, 0),
    ],
)
def test_an_alias_is_still_read_first(line_class, line, price):
    assert deliver(line_class, line) == ([price], "")


def test_the_next_task_of_a_chain_reads_a_returned_model_by_its_field_names():
    with installed(None) as app, OutboxTest(app=app, bots={}) as kit:

        @app.task(name="quote", pydantic=True, shared=False)
        def quote() -> Line:
            return Line(unitPrice=5)

        @app.task(name="bill", bind=True, pydantic=True, shared=False)
        def bill(_self, line: Line | None, discount: Line | None = None):
            return [type(line).__name__, line.unit_price, discount]

        result = (quote.s() | bill.s(discount=None)).delay()
        kit.drain_and_run_all()
        assert result.result == ["Line", 5, None]


def test_a_model_that_overrides_model_validate_without_by_name_reads_both():
    class Own(Line):
        @classmethod
        def model_validate(cls, obj, *, strict=None, context=None):
            return super().model_validate(obj, strict=strict, context=context)

    with installed(None) as app:

        @app.task(name="bill", pydantic=True, shared=False)
        def bill(line: Own):
            return line.unit_price

        assert (bill({"unitPrice": 5}), bill({"unit_price": 6})) == (5, 6)
