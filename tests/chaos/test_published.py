"""The check of published events reports each kind of fault."""

from tests.chaos.published import wrong_writes


def write(task, order, *, overtaken=False):
    return {"task": task, "order": order, "overtaken": overtaken}


def test_lost_repeated_uncommitted_and_late_writes_are_reported():
    assert not list(wrong_writes("ab", {"a"}, [write("bill", "a"), write("book", "a")]))
    assert list(wrong_writes("ab", {"a"}, [*[write("bill", "a")] * 2, write("book", "b", overtaken=True)])) == [
        "bill wrote 2 times for the committed event a",
        "book wrote 0 times for the committed event a",
        "book wrote 1 times for the rolled-back event b",
        "book ran for b after a later event of its key",
    ]
