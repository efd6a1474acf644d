"""The services of the Compose file, and their variables."""

import re

from ruamel.yaml import YAML

from tests.acceptance.stack import ROOT

SERVICES = YAML(typ="safe").load(ROOT / "compose/compose.yaml")["services"]


def expanded(text, variables):
    """Replace the variables as Compose and Kubernetes do."""

    def value(match):
        given = variables.get(match["name"])
        return match["default"] if given is None or (match["colon"] and not given) else given

    text = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], str(text))
    return re.sub(r"\$\{(?P<name>\w+)(?P<colon>:?)[-?](?P<default>[^}]*)\}", value, text)


def example_variables():
    return dict(re.findall(r"^(\w+)=(.*)$", (ROOT / "compose/env.example").read_text(), re.MULTILINE))
