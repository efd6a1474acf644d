"""Handles that an application keeps across a fork."""

import os

import pytest


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_a_child_does_not_use_its_parents_idle_connection(pg):
    database = pg.outbox.postgres.database

    def backend():
        with database.connection() as connection:
            return connection.info.backend_pid

    parents = backend()
    child = os.fork()
    if child == 0:
        try:
            os._exit(backend() == parents)
        finally:
            os._exit(2)
    assert os.waitpid(child, 0)[1] == 0
    assert backend() == parents
