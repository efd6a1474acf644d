"""Finding the turns of a loop from the names of its steps."""

from uuid import UUID

import pytest

from outbox_core.operations.tasks.workflow.turns import turn_numbers

TURNS = {
    "repeated": lambda n: [f"model #{n}", f"tools #{n}"],
    "numbered": lambda n: [f"model-{n}", *(f"tool-{n}-{tool}" for tool in range(n % 3))],
    "prefixed": lambda n: [f"turn {n}: model", f"turn {n}: search", f"turn {n}: save"],
    "with a rare wait": lambda n: [f"model #{n}", *[f"approve-{n}"] * (n % 10 == 0), f"tools #{n}"],
    "with a new wait": lambda n: [f"model #{n}", *["approve"] * (n == 31), f"tools #{n}"],
    "with an inner loop": lambda n: [f"model #{n}", *(f"{name}-{n}-{i}" for i in range(3) for name in ("ask", "use"))],
    "parallel first": lambda n: [f"fetch-{n}-0", f"fetch-{n}-1", f"fetch-{n}-2", f"merge-{n}"],
    "with ids": lambda n: [f"{UUID(int=n * 7**43)} model", f"tool:call_{'xyz'[n % 3] * n}"],
    "after items": lambda n: [f"charge:{'n' * n}", f"mail:{'n' * n}"],
}


@pytest.mark.parametrize("steps_of", TURNS.values(), ids=TURNS)
def test_each_turn_has_its_steps_and_the_steps_around_the_loop_have_none(steps_of):
    before = [(f"load-{part}", 0) for part in range(5)]
    loop = [(label, turn) for turn in range(1, 32) for label in steps_of(turn)]
    labels, expected = zip(*before, *loop, ("answer", 0), strict=True)
    assert turn_numbers(labels) == list(expected)


def test_a_second_loop_counts_from_one():
    assert turn_numbers([*"ab" * 4, "x", *"cd" * 4]) == [1, 1, 2, 2, 3, 3, 4, 4, 0, 1, 1, 2, 2, 3, 3, 4, 4]


@pytest.mark.parametrize("labels", [[], [*"abcdefgh"], [*"ab" * 3], [f"poll #{n}" for n in range(30)], ["", "1"]])
def test_a_short_loop_and_a_single_repeated_step_have_no_turns(labels):
    assert turn_numbers(labels) == [0] * len(labels)
