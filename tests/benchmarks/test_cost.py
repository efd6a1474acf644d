"""The CPU clock and the earlier release that the cost cases use."""

import os
import time

from benchmarks.bench import Bench
from benchmarks.cost_pool import sources
from benchmarks.measuring import own_cpu_seconds


def test_a_process_id_gives_the_cpu_time_of_that_process():
    before = time.process_time()
    measured = own_cpu_seconds(os.getpid())
    assert round(before, 3) <= round(measured, 3) <= round(time.process_time(), 3)


def test_a_release_that_git_does_not_have_is_skipped_with_a_reason(tmp_path, capsys):
    bench = Bench(quick=True, rounds=1, cache=tmp_path, scratch=tmp_path, release="no-such-revision")
    assert list(sources(bench)) == ["outbox"]
    assert "'no-such-revision'" in bench.failures["release"]
    assert "skipping the earlier release" in capsys.readouterr().err
    assert list(tmp_path.iterdir()) == []
