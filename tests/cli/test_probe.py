"""`outbox probe` judges the age of the health file."""

import json
import time

import pytest
from click.testing import CliRunner

from outbox_core.cli.probe import probe


@pytest.mark.parametrize(("age", "code"), [(0, 0), (3600, 1), (-3600, 1)])
def test_a_report_from_before_a_clock_jump_in_either_direction_fails(tmp_path, age, code):
    path = tmp_path / "health"
    path.write_text(json.dumps({"live": time.time() - age, "problem": ""}))
    result = CliRunner().invoke(probe, ["live"], env={"OUTBOX_HEALTH_FILE": str(path)})
    assert result.exit_code == code
    assert ("stopped reporting" in str(result.exception)) == bool(code)
