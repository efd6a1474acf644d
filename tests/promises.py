"""Check that every guarantee in tests/GUARANTEES.md has a test that passed in `make test-long`.

As a pytest plug-in, this module adds each test's guarantees to the JUnit report. `python -m tests.promises FOLDER`
reads the report of each stage.
"""

import re
import sys
from pathlib import Path
from xml.etree import ElementTree as ET

from tests.tiers import RELEASE_STAGES

GUARANTEE = re.compile(r"^- \*\*([A-Z]\d\d)\*\* ", re.MULTILINE)


def guaranteed(root):
    """Return the ids of tests/GUARANTEES.md, in its order."""
    return GUARANTEE.findall((root / "tests" / "GUARANTEES.md").read_text("utf-8"))


def pytest_collection_modifyitems(items):
    for item in items:
        for marker in item.iter_markers("promise"):
            item.user_properties += [("promise", promise) for promise in marker.args]


def pytest_sessionfinish(session, exitstatus):
    """Record the exit status, because the report of an interrupted run lists no failure."""
    report = session.config.getoption("xmlpath")
    if report and not hasattr(session.config, "workerinput"):
        Path(report).with_suffix(".status").write_text(str(int(exitstatus)))


def problems(reports, guarantees):
    """Return the stages that have not passed, and the guarantees that have no passing test."""
    found = []
    shown = set()
    for report in reports:
        status = report.with_suffix(".status")
        if not status.exists() or status.read_text() != "0":
            found.append(f"the stage {report.stem} has not passed; run `make stage-{report.stem}`")
            continue
        for case in ET.parse(report).iter("testcase"):  # noqa: S314 - pytest wrote it
            if case.find("skipped") is None:
                shown.update(one.get("value") for one in case.findall("properties/property[@name='promise']"))
    return found or [f"the guarantee {one} has no passing test" for one in guarantees if one not in shown]


def main(folder):
    guarantees = guaranteed(Path(__file__).parents[1])
    reports = [Path(folder, f"{stage}.xml") for stage in RELEASE_STAGES]
    if found := problems(reports, guarantees):
        sys.exit("\n".join(found))
    for report in reports:
        suite = ET.parse(report).find("testsuite").attrib  # noqa: S314 - pytest wrote it
        sys.stdout.write(f"{report.stem}: {suite['tests']} tests in {float(suite['time']):.0f} s at {suite['name']}\n")
    sys.stdout.write(f"All stages have passed, and each of the {len(guarantees)} guarantees has a passing test.\n")


if __name__ == "__main__":
    main(sys.argv[1])
