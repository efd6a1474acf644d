"""The limit on the depth of arguments."""

import json

import pytest

from outbox_core import InvalidInputError
from outbox_core.common.redaction import MAX_ARGUMENT_DEPTH, redact_value
from outbox_core.tasks.serialization import without_object_ids


def nested(depth):
    return json.loads("[" * depth + "]" * depth)


def test_the_deepest_argument_runs_and_a_deeper_one_is_refused(kit, echo):
    result = echo.delay(nested(MAX_ARGUMENT_DEPTH))
    deeper = nested(MAX_ARGUMENT_DEPTH + 1)
    calls = [echo.s(deeper), echo.s(x=deeper), echo.s() | echo.s(deeper), echo.s().set(headers={"x": deeper})]
    for call in (*calls, echo.s(deeper).set(serializer="pickle")):
        with pytest.raises(InvalidInputError, match="nested deeper than 200"):
            call.delay()
    assert len(kit.drain_and_run_all()) == 1
    assert result.get(1) == [nested(MAX_ARGUMENT_DEPTH)]


def test_a_pickled_cycle_runs_and_can_be_shown(app, kit):
    app.conf.accept_content = ["json", "pickle"]
    cycle = []
    cycle += [cycle, cycle]
    result = app.task(name="same", serializer="pickle")(lambda value: value[0] is value).delay(cycle)
    kit.drain_and_run_all()
    assert result.get(1) is True
    assert redact_value(cycle) == without_object_ids(cycle) == ["...", "..."]
