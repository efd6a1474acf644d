from tests.stores.conftest import admin  # noqa: F401 - a fixture
