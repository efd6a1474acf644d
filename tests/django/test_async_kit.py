"""`async with OutboxTest` uses the connection of Django's `TestCase`."""


def test_on_postgresql(shop):
    assert "OK" in shop.manage("test", "async_kit_cases", "--noinput")


def test_on_sqlite(shop, sqlite):
    assert "OK" in shop.manage("test", "async_kit_cases", "--noinput", settings=sqlite)
