"""A call's arguments are shown exactly as Celery shows them."""

from decimal import Decimal
from http import HTTPStatus
from itertools import product

import pytest
from celery.utils.saferepr import saferepr

from outbox_core.tasks.reprs import arguments_repr

TEXTS = ["", "two words", "it's", 'a "b"', "a\\b", "a\nb", "é\ud800", "日本", "x" * 40]
OTHERS = [0, -1.5, float("nan"), 10**30, True, None, b"\xff", Decimal(1), HTTPStatus.OK, [[[[1]]]], {"a": ()}]


@pytest.mark.parametrize("levels", [0, 1, 3])
def test_arguments_are_shown_as_by_celery(levels):
    for value, max_chars in product([*TEXTS, *OTHERS], [None, 1_024, *range(24)]):
        for arguments in ((), {}, (value,), (1, value), [value], {"name": value}, {str(value): 1}):
            assert arguments_repr(arguments, max_chars, levels) == saferepr(arguments, max_chars, levels)
