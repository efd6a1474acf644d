"""Freeing an exception's variables harms nothing that is still in use."""

import traceback
import weakref

import pytest

from outbox_core.common.frames import free_locals


class Document:
    pass


def failure(references):
    document = Document()
    references.append(weakref.ref(document))
    locals()  # As an error tracker does, this makes a copy before Python 3.13.
    try:
        raise ValueError("damaged")  # noqa: TRY301
    except ValueError as error:
        return error


@pytest.mark.parametrize("link", ["__cause__", "__context__", "reason", "args", "group"])
def test_related_exceptions_lose_their_variables_and_keep_their_tracebacks(link):
    references = []
    inner = failure(references)
    outer = ExceptionGroup("several", [inner]) if link == "group" else KeyError()
    if link != "group":
        setattr(outer, link, (inner,) if link == "args" else inner)
    inner.__cause__ = outer
    printed = traceback.format_exception(inner)
    assert references[0]() is not None
    free_locals([outer])
    assert references[0]() is None
    assert traceback.format_exception(inner) == printed


def test_a_suspended_generator_continues():
    def reader():
        try:
            int("x")
        except ValueError as error:
            yield error
        yield "more"

    shared = reader()
    free_locals([next(shared)])
    assert next(shared) == "more"


def test_a_module_that_has_raised_keeps_its_globals():
    module = {}
    with pytest.raises(ZeroDivisionError) as raised:
        exec("setting = 1\n1 / 0", module)  # noqa: S102
    free_locals([raised.value])
    assert module["setting"] == 1
