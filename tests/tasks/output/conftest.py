"""Fixtures for the tests of output."""

import threading

import pytest


@pytest.fixture
def say(app):
    @app.task(name="shop.say", bind=True)
    def say(self, *said):
        for value in said:
            self.output.write(value)

    return say


@pytest.fixture(autouse=True)
def _threads_end():
    yield
    for thread in threading.enumerate():
        if thread.name.startswith("outbox-output"):
            thread.join(5)
            assert not thread.is_alive()
