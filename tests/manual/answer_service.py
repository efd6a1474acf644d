"""The module `service` of the guide to output. Its model stops at each gate until the test creates that file."""

from pathlib import Path
from typing import Annotated

from fastapi import Cookie

from tests.waiting import wait_until

MARKUP = "<img src=x onerror=\"document.title='run'\">\n\ndata: 1"


def current_user(user: Annotated[int, Cookie()]):
    return user


def _gate(name):
    wait_until(Path(name).exists, 120, f"the gate {name}")


def generate(prompt):
    if prompt.endswith("refuse"):
        yield "Refusing"
    elif prompt.startswith("Outline"):
        yield from ("Outline: ", MARKUP)
    elif prompt.endswith("Refusing"):
        yield "Sorry"
        raise ValueError("refused")
    elif not Path("fail").exists():
        yield from ("A wrong ", "start")
        _gate("fail")
        raise ConnectionError("the model went away")
    else:
        yield from ("One, ", "two, ")
        _gate("reloaded")
        yield "three, "
        _gate("dropped")
        yield "four, "
        _gate("finish")
        yield "five."
