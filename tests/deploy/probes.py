"""Helpers for the tests of health probes."""

import time

from tests.waiting import wait_until


def health(site, name):
    return {"OUTBOX_HEALTH_FILE": str(site.folder / name)}


def expect(site, name, check, problem=""):
    def reached():
        time.sleep(1)
        result = site.run("outbox", "probe", check, "--max-age=12", code=None, **health(site, name))
        return result.returncode == bool(problem) and problem in result.stderr

    wait_until(reached, 90, f"{name} {check} {problem}")
