"""Make short workflows move their steps to pages."""

from contextlib import nullcontext
from unittest.mock import patch


def pages_of_two_steps():
    """Return a context in which a page needs only two steps."""
    return patch("outbox_core.engine.workflows.pages.PAGE_STEPS", 2)


def pages_for(seed):
    """Return the context for a seed of a model. Half of the odd seeds and half of the even ones have small pages."""
    return pages_of_two_steps() if seed % 4 > 1 else nullcontext()
