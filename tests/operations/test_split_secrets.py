"""Masking secrets that are split between the items of a call's output."""

import asyncio
from itertools import combinations, pairwise
from types import SimpleNamespace

import pytest

from outbox_core import OutputItem
from outbox_core.cli import task_stream
from outbox_core.operations.tasks import output_masking
from outbox_core.operations.tasks.output_masking import MaskedText, OutputMask

SECRETS = ["correct horse", "hunter2"]


@pytest.fixture
def mask(monkeypatch):
    monkeypatch.setattr(OutputMask, "_read_secrets", lambda *_: SECRETS)
    return OutputMask(SimpleNamespace(), "call", "default")


def item(offset, value, part="a", *, is_first=False):
    return OutputItem(offset, value, "call", "", part, is_first)


def masked(*strings):
    text = MaskedText(SECRETS)
    for string in strings:
        text.add(string)
    text.flush(may_continue=False)
    return list(text.ready)


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("hhunter2hunter2 h", "h****** h"),
        ("a correct horse is", "a *** is"),
        ("redis://u:123x@host/0", "redis://***@host/0"),
        ("Bearer 0123456789abcdefg!", "Bearer ***!"),
        ("token=abc&x", "token=***&x"),
        ("hunt https://a.b/c", "hunt https://a.b/c"),
    ],
)
def test_a_text_is_masked_alike_wherever_it_is_split(text, expected):
    for cuts in [range(1, len(text)), *combinations(range(1, len(text)), 2)]:
        strings = [text[start:end] for start, end in pairwise([0, *cuts, len(text)])]
        shown = masked(*strings)
        assert ("".join(shown), len(shown)) == (expected, len(strings)), strings


def test_a_secret_is_masked_between_strings_of_several_words():
    assert "".join(masked("connect with password=tr0", "ub4dor and go on")) == "connect with password=*** and go on"
    assert masked("it is hun", "ter2 I hear") == ["it is ", "*** I hear"]


def test_a_signing_secret_is_kept_back_until_it_is_recognized():
    assert masked("whsec_abc", "defghij", "k.") == ["", "***", "."]


def test_only_the_start_of_a_secret_is_kept_back_and_parts_stay_in_order(mask):
    assert mask.add(item(1, "so ")) == [item(1, "so ")]
    assert mask.add(item(2, "hun")) == mask.add(item(3, "other", "b")) == []
    assert [one.value for one in mask.add(item(4, "ter2."))] == ["", "other", "***."]


def test_a_failed_attempt_does_not_show_the_start_of_a_secret(mask):
    mask.add(item(1, "is hunte", is_first=True))
    assert [one.value for one in mask.add(item(2, "again", is_first=True))] == ["is ***", "again"]


@pytest.mark.parametrize(("rest", "expected"), [("er2!", '"***!"'), ("ing", '"hunting"')])
def test_a_follower_does_not_wait_long_for_the_rest(mask, capsys, monkeypatch, rest, expected):
    monkeypatch.setattr(task_stream, "_LONGEST_WAIT_S", 0)

    async def items():
        yield item(1, "is hunt")
        await asyncio.sleep(0.01)
        assert capsys.readouterr().out == '    1 "is ***"\n'
        yield item(2, rest)

    asyncio.run(task_stream._follow(items(), task_stream._Printer(mask, 0, as_json=False)))
    assert capsys.readouterr().out == f"    2 {expected}\n"


@pytest.mark.parametrize("word", ["key", "token", "https://a.b/c", "password=x", '"secret": "x"', "hunter2"])
def test_the_work_for_a_string_does_not_grow_with_the_text_before_it(monkeypatch, word):
    searched = []
    monkeypatch.setattr(output_masking, "may_have_secret", lambda text, _: searched.append(len(text)) or True)
    masked(*[f" {word}", " the", " quick", " fox"] * 200)
    assert max(searched) < 200


@pytest.mark.parametrize(
    ("start", "middle", "end"),
    [
        ('password="', "ab cd", '" '),
        ("'token': '", "ab cd", "' "),
        ("api_key=", "abcd", " "),
        ("Authorization: ", "ab cd", "\n"),
        ("Bearer ", "abcd", " "),
        ("whsec_", "abcd", " "),
        ("redis://user:", "abcd", "@host "),
    ],
)
def test_a_long_secret_after_a_long_text_is_masked_to_its_end(start, middle, end):
    strings = [*["some words "] * 30, start, *[middle] * 45, end, "and more"]
    shown = "".join(masked(*strings))
    assert (shown.count("some words "), "ab" in shown, "cd" in shown) == (30, False, False)
    assert shown.endswith(f"{end}and more")
