"""Whether a rule can ever fire is told before it is stored."""

from __future__ import annotations

from typing import Any

import pytest

from outbox_core.engine.model.effect import Attributes, Snapshot
from outbox_core.events.subscription_checks import unmatchable_terms
from outbox_core.events.subscriptions import Match, Subscription, mismatch


def rule(**given: Any) -> Subscription:
    rest = {name: given.pop(name) for name in ("repo", "mode") if name in given}
    return Subscription(tenant_id="t", sub_id="r", bot_id="b", match=Match(**given), **rest)


@pytest.mark.promise("O06")
@pytest.mark.parametrize(
    ("never", "why"),
    [
        (
            rule(sources=("github",)),
            (
                "unknown source 'github': "
                "use a built-in source (board, forge, app, cloudevents, schedule), "
                "or publish your events with source='github'"
            ),
        ),
        (
            rule(sources=("bord",)),
            (
                "unknown source 'bord' (did you mean board?): "
                "use a built-in source (board, forge, app, cloudevents, schedule), "
                "or publish your events with source='bord'"
            ),
        ),
        (rule(sources=("board",), types=("isues",)), "no type 'isues' comes from board (did you mean issues?)"),
        (rule(sources=("board",), types=("issue_comment",)), "no type 'issue_comment' comes from board"),
        (rule(sources=("forge",), types=("push",)), "no type 'push' comes from forge"),
        (rule(sources=("board", "forge"), types=("push",)), "no type 'push' comes from board or forge"),
        (rule(sources=("board",), types=("issues",), subject_states=("done",)), "no card has the state 'done'"),
        (rule(labels=(" ",)), "labels contains an empty string"),
        (rule(repo="a/b", repos=("c/d",)), "repo is 'a/b' but repos does not include it"),
        (rule(mode="bord"), "mode 'bord' is unknown; use direct or board"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_a_subscription_that_can_never_fire_gets_a_warning_with_the_reason(never: Subscription, why: str) -> None:
    assert unmatchable_terms(never) == (why,)


@pytest.mark.parametrize(
    ("fires", "on"),
    [
        (rule(), Attributes(source="app", type="anything")),
        (
            rule(types=("invoice",), subject_states=("late",)),
            Attributes(source="app", type="invoice", snapshot=Snapshot(state="late")),
        ),
        (rule(sources=("board", "app"), types=("invoice",)), Attributes(source="app", type="invoice")),
        (rule(repo="A/b", repos=("a/B",)), Attributes(source="app", type="x", snapshot=Snapshot(repo="a/b"))),
        (
            rule(sources=("board",), subject_states=("doing",), mode="board"),
            Attributes(source="board", type="card", snapshot=Snapshot(state="doing")),
        ),
        (rule(sources=("board",), types=("projects_v2_item",)), Attributes(source="board", type="projects_v2_item")),
        (rule(sources=("forge",), types=("issue_comment",)), Attributes(source="forge", type="issue_comment")),
        (
            rule(sources=("board", "cloudevents"), types=("com.example.paid",), subject_states=("late",)),
            Attributes(source="cloudevents", type="com.example.paid", snapshot=Snapshot(state="late")),
        ),
    ],
)
def test_a_subscription_that_can_match_gets_no_warning(fires: Subscription, on: Attributes) -> None:
    assert mismatch(fires, on) is None
    assert unmatchable_terms(fires) == ()
