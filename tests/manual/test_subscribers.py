"""The subscribers and the follower of docs/events/tasks.md do what the guide shows."""

import os
import subprocess
import sys

import pytest

from tests.manual.programs import ROOT, programs_of

GUIDE = "docs/events/tasks.md"


def block_with(text):
    (block,) = (one for one in programs_of(GUIDE) if text in one)
    return block


def run_shop(folder, *blocks):
    source = [block_with("# shop.py"), "from outbox_core.testing import OutboxTest", *blocks]
    (folder / "shop.py").write_text("\n".join(source), "utf-8")
    environment = {**os.environ, "PYTHONPATH": str(ROOT), "CELERY_BROKER_URL": "memory://"}
    command = [sys.executable, "-c", "import shop"]
    done = subprocess.run(command, cwd=folder, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
def test_both_subscribers_run(tmp_path):
    printed = run_shop(tmp_path, block_with("assert_delivered"))
    assert sorted(printed.splitlines()) == ["Confirmation for customer@example.com", "Stock reserved for order 17"]


@pytest.mark.long
def test_the_follower_clears_its_cache(tmp_path):
    definitions = block_with("def forget_page").partition("\nwith ")[0]
    run_shop(tmp_path, definitions, block_with("drain_and_run_all"))
