"""A pytest plug-in with which each pytest-xdist process collects and runs its own test files.

Otherwise every process imports and collects all files, which is a large part of a short run. A file's path decides
which process gets it, so each file runs exactly once, after the same files in every run.
"""

import zlib

SLOWEST = (
    "django/test_project.py",
    "acceptance/test_features.py",
    "tasks/test_behaviour.py",
    "tasks/test_checks_on_workers.py",
    "sending/test_sender_imports.py",
    "simulation/test_crash_matrix.py",
    "acceptance/test_end_to_end.py",
    "operations/test_in_progress.py",
    "architecture/test_public_api.py",
)
"""The processes take these files in turn and run them first, so that all finish at about the same time."""


def pytest_configure(config):
    if config.getoption("dist") != "no":
        config.option.dist = "each"  # Each process runs all that it has collected.
        config.option.maxworkerrestart = "0"  # A replacement would have another number, and so other files.
        config.pluginmanager.register(_Progress())


def pytest_ignore_collect(collection_path, config):
    worker = getattr(config, "workerinput", None)
    if not worker or not collection_path.match("test_*.py"):
        return None
    owner = _number_of(collection_path) % worker["workercount"]
    return None if worker["workerid"] == f"gw{owner}" else True


def pytest_collection_modifyitems(items):
    items.sort(key=lambda item: _short_name(item.path) not in SLOWEST)


def _number_of(path):
    name = _short_name(path)
    return SLOWEST.index(name) if name in SLOWEST else zlib.crc32(path.name.encode())


def _short_name(path):
    return f"{path.parent.name}/{path.name}"


class _Progress:
    """Show the progress out of all tests. pytest-xdist counts those of one process."""

    def __init__(self):
        self._session = None
        self._total = 0

    def pytest_sessionstart(self, session):
        self._session = session

    def pytest_xdist_node_collection_finished(self, ids):
        self._total += len(ids)

    def pytest_runtest_logstart(self):
        self._session.testscollected = self._total
