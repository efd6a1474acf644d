"""`outbox tasks output` with text that UTF-8 cannot encode."""

import json


def test_half_of_a_character_is_printed_as_its_escape(shop):
    shop.call("write", "half \ud83d")
    assert shop.run("call").stdout.strip() == r'1 "half \ud83d"'
    assert json.loads(shop.run("call", "--json").stdout)["value"] == "half \ud83d"
