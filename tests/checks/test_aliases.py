"""Subscribers whose pydantic models have aliases."""

import pytest
from pydantic import BaseModel, ConfigDict, Field

from outbox_core import Match, OutboxWarning
from outbox_core.testing import OutboxTest
from tests.checks.installed import installed


class Line(BaseModel):
    unit_price: int = Field(0, alias="unitPrice")


class LineByName(Line):
    model_config = ConfigDict(populate_by_name=True)


def deliver(line_class, line, *, is_async=False, **options):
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

    with installed(None, **options) as app:
        register = app.task(name="bill", on=Match(types=["placed"]), pydantic=True, shared=False)
        register(bill_async if is_async else bill)
        with OutboxTest(app=app, bots={}) as kit:
            kit.publish("placed", {"lines": [line]})
            return seen, "".join(effect.error for effect in kit.drain_and_run_all())


@pytest.mark.parametrize("is_async", [False, True])
def test_model_with_aliases_fires(is_async):
    with pytest.warns(OutboxWarning, match=r"Line\.unit_price.*\[model-with-aliases:bill\]"):
        assert deliver(Line, Line(unitPrice=5), is_async=is_async) == ([0], "")


def test_model_with_aliases_fires_before_the_function_if_strict():
    seen, error = deliver(Line, Line(unitPrice=5), strict=True)
    assert seen == []
    assert "model-with-aliases:bill" in error


@pytest.mark.parametrize(
    ("line_class", "line", "price"),
    [(LineByName, LineByName(unitPrice=5), 5), (Line, {"unitPrice": 5}, 5), (Line, {}, 0)],
)
def test_model_with_aliases_passes_if_no_value_is_ignored(line_class, line, price):
    assert deliver(line_class, line, strict=True) == ([price], "")
