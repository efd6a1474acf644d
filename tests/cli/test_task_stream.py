"""`outbox tasks output`."""

import json
import signal
import subprocess
import sys
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.acceptance.output_shop import writing_shop


def test_each_item_is_one_line_of_text(shop):
    shop.call("write", "a\nb", "\x1b[2J\x9b\u202e\r", {"é": [1, None]})
    lines = ['    1 "a\\nb"', '    2 "\\u001b[2J\\u009b\\u202e\\r"', '    3 {"é": [1, null]}']
    assert shop.run("call").output.splitlines() == lines
    assert shop.run("call", "--follow", "--after=1").output.splitlines() == lines[1:]
    assert shop.run("call", "--after=3").output == "no output found\n"
    assert "--after" in shop.run("call", "--after=1000000001", code=2).output


def test_a_later_task_of_a_chain_has_not_ended(shop):
    result = (shop.tasks["write"].si("first") | shop.tasks["write"].si("last")).delay()
    assert "the call has not ended" in shop.run(result.id).output
    assert shop.run(result.id, "--follow").output == ""


def test_a_line_says_which_items_a_retry_replaces(shop):
    shop.call("draft")
    result = shop.run("call")
    assert result.stdout.splitlines() == [
        '    1 "start"',
        '    2 [text] "wrong"',
        "   -- a new attempt replaces what the last one wrote from item 1",
        '    3 "start"',
        "   -- [text] a new attempt replaces what the last one wrote from item 2",
        '    4 [text] "right"',
    ]
    assert result.stderr == "the call has not ended; to wait for more, add --follow --after 4\n"


def test_json_has_one_line_for_each_item_of_a_long_stream(shop):
    values = [*range(450), "\u202e\n"]
    shop.call("write", *values, tenant="acme")
    printed = shop.run("call", "--json", "--tenant=acme").stdout
    items = [json.loads(line) for line in printed.splitlines()]
    assert [(item["offset"], item["value"]) for item in items] == list(enumerate(values, 1))
    assert items[0].keys() == {"offset", "value", "task_id", "step", "part", "is_first"}
    assert printed.isascii()
    assert shop.run("call", "--json").stdout == printed


@pytest.mark.long_variants
@pytest.mark.parametrize("options", [(), ("--json",), ("--follow",)])
@pytest.mark.parametrize(
    ("name", "args", "sending"),
    [
        ("write", [{"password": "own-secret"}, "https://ann:url-secret@example.com/"], {}),
        ("write", ["is argument-secret", "argument-secret"], {"kwargs": {"token": "argument-secret"}}),
        ("write", ["a-secret", "b-secret"], {"argsrepr": "(...)"}),
        ("parent", ["parent-secret"], {}),
    ],
)
def test_secrets_are_masked_as_in_a_result(shop, options, name, args, sending):
    shop.call(name, *args, **sending)
    printed = shop.run("call", *options).stdout
    assert len(printed.splitlines()) == 2
    assert "-secret" not in printed


@pytest.mark.long_variants
@pytest.mark.parametrize("options", [(), ("--follow",)])
def test_a_secret_is_masked_although_it_is_split_between_items(shop, options):
    tokens = ["it is h", "unt", "er2", "! h", "ow ", "https://t0k", "en@host ", "password", "=a", "bc end h"]
    shop.call("write", *tokens, kwargs={"token": "hunter2"})

    def values(*more):
        return [json.loads(line)["value"] for line in shop.run("call", "--json", *options, *more).stdout.splitlines()]

    assert "".join(values()) == "it is ***! how https://***@host password=*** end h"
    assert len(values()) == len(tokens)
    assert values("--after=2") == values()[2:]


@pytest.mark.long_variants
@pytest.mark.parametrize(
    ("words", "code"),
    [
        (["unknown"], 1),
        (["unknown", "--follow"], 1),
        (["call", "--tenant=other"], 1),
        ([""], 2),
        (["call", "--after=-1"], 2),
        (["call", f"--after={2**70}"], 2),
    ],
)
def test_bad_input_prints_only_an_error(shop, words, code):
    shop.call("write", 1)
    result = shop.run(*words, code=code)
    assert (result.stdout, isinstance(result.exception, SystemExit)) == ("", True)


@contextmanager
def following(shop, task_id):
    argv = [Path(sys.executable).with_name("outbox"), "tasks", "output", task_id, "--follow"]
    with subprocess.Popen(argv, env=shop.environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        try:
            assert process.stdout.readline() == b'    1 [title] "title"\n'
            yield process
        finally:
            process.kill()


def test_following_ends_quietly_on_an_interrupt_a_closed_pipe_and_the_end_of_the_call(tmp_path, mongo_server):
    with writing_shop(tmp_path, mongo_server) as shop:
        shop.worker()
        result = shop.counting.delay(str(tmp_path / "stop"))
        with following(shop, result.id) as process:
            process.send_signal(signal.SIGINT)
            assert (process.communicate(timeout=30)[1], process.returncode) == (b"", 0)
        with following(shop, result.id) as process:
            process.stdout.close()
            process.wait(30)
            assert process.stderr.read() == b""
        with following(shop, result.id) as process:
            (tmp_path / "stop").touch()
            last_line = process.stdout.read().decode().splitlines()[-1]
            assert (process.wait(30), process.stderr.read()) == (0, b"")
        assert last_line.endswith(f"[numbers] {result.get(30)}")
