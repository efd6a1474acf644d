"""Run a command of `outbox`, and return what it prints."""

import json
from typing import Any

from click.testing import CliRunner

from outbox_core.cli import outbox


def run(*words: str) -> tuple[int, str, str]:
    result = CliRunner().invoke(outbox, words)
    assert result.exception is None or isinstance(result.exception, SystemExit), result.exception
    return result.exit_code, result.stdout, result.stderr


def document(*words: str) -> dict[str, Any]:
    code, out, err = run(*words, "--json")
    assert (code, out.count("\n")) == (0, 1), err
    found: dict[str, Any] = json.loads(out)
    return found


def text(*words: str) -> str:
    code, out, err = run(*words)
    assert code == 0, err
    return out
