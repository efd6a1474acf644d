"""Several real workers under random limits, keys, costs, overrides, holds, pauses and kills, judged from a ledger.

See `workers/limit_plans.py` for the plans, and `tests/oracle/limit_checks.py` for the rules.
"""

import pytest

from tests.simulation.workers import limit_plans
from tests.tiers import seeds

pytestmark = [pytest.mark.promise("F01", "F02", "F06", "F07"), pytest.mark.timeout(900)]
