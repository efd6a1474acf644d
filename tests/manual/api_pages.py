"""Generate the entries of docs/reference/*-api.md from the source: `python -m tests.manual.api_pages`.

An entry begins with an anchor whose id is the object's path, and ends at the next such anchor or `##` heading. The rest
of a page is written by hand. To document another object, add its anchor and run this module.
"""

import importlib
import pkgutil
import re
from functools import cache
from pathlib import Path

import griffe

from outbox_core import Outbox

ROOT = Path(__file__).parents[2]
PAGES = sorted(ROOT.glob("docs/reference/*-api.md"))
ANCHOR = re.compile(r'^<a id="(outbox_core\.[\w.]+)"></a>$', re.MULTILINE)
_ENTRY = re.compile(ANCHOR.pattern + r"(?s:.*?)(?=\n<a id=|\n## |\Z)", re.MULTILINE)
_INTERNAL = re.compile(r"_|outbox_|(start_strategy|choose|has_charge|is_lacking)$")
_INTERNAL_FIELD = re.compile(r"init=False|repr=False, compare=False")
_WITHOUT_INHERITED = {"outbox_core.AsyncDurableTask"}
_WITHOUT_OVERLOADS = {"durable_task", "get", "revoke"}
_WITHOUT_CONSTRUCTOR = {"outbox_core.Call"}
_PROPERTIES = {"_Default"}
"""The package's own decorators that act like `property`."""
_WIDTH = 100


@cache
def _module(name):
    """Parse one module. Loading the whole package takes several times as long."""
    file = Path(importlib.import_module(name).__file__)
    return griffe.visit(name, file, file.read_text("utf-8"))


def _definition(path):
    module, _, name = path.rpartition(".")
    item = _module(module).members[name]
    return _definition(item.target_path) if item.is_alias else item


def _members(classes):
    """Return the members that this package defines in these classes. The first class takes precedence."""
    paths = [f"{cls.__module__}.{cls.__name__}" for cls in reversed(classes)]
    own = [_definition(path) for path in paths if path.startswith("outbox_core.")]
    return {name: member for cls in own for name, member in cls.members.items()}


def _parameters(function):
    kinds = griffe.ParameterKind
    stars = {kinds.var_positional: "*", kinds.var_keyword: "**"}
    parameters = [one for one in function.parameters if one.name not in {"self", "cls"}]
    previous = None
    for one in parameters:
        if previous is kinds.positional_only and one.kind is not previous:
            yield "/"
        if one.kind is kinds.keyword_only and previous not in {kinds.keyword_only, kinds.var_positional}:
            yield "*"
        annotation = f": {one.annotation}" if one.annotation else ""
        default = f" = {one.default}" if one.default and one.kind not in stars else ""
        yield f"{stars.get(one.kind, '')}{one.name}{annotation}{default}"
        previous = one.kind
    if previous is kinds.positional_only:
        yield "/"


def _signature(name, function, *, returns=True):
    start = f"async {name}(" if "async" in function.labels else f"{name}("
    end = f") -> {function.returns}" if returns and function.returns else ")"
    parameters = list(_parameters(function))
    line = start + ", ".join(parameters) + end
    if len(line) <= _WIDTH:
        return line
    return "\n".join([start, *(f"    {one}," for one in parameters), end])


def _docstring(item):
    return item.docstring.value if item.docstring else ""


def _code(lines):
    return "```python\n" + "\n".join(lines) + "\n```"


def _function(name, function):
    overloads = None if name in _WITHOUT_OVERLOADS else function.overloads
    return [_code(_signature(name, one) for one in overloads or [function]), _docstring(function)]


def _is_field(member):
    if member.is_function:
        return any(str(decorator.value) in _PROPERTIES for decorator in member.decorators)
    return member.is_attribute


def _field(name, field):
    if field.is_function:
        return f"{name}: {field.returns}"
    annotation = f": {field.annotation}" if field.annotation else ""
    has_default = field.value and field.labels & {"class-attribute", "module-attribute"}
    default = f" = {field.value}" if has_default else ""
    return f"{name}{annotation}{default}"


def _class(path, cls):
    value = pkgutil.resolve_name(path)
    bases = f"({', '.join(map(str, cls.bases))})" if cls.bases else ""
    lines = [f"class {cls.name}{bases}"]
    if value is Outbox:  # Its methods have their own entries, on several pages.
        return [_code(lines), _docstring(cls)]
    descriptions = [_docstring(cls)]
    if path not in _WITHOUT_CONSTRUCTOR and (constructor := cls.members.get("__init__")):
        lines.append(_signature(cls.name, constructor, returns=False))
        descriptions.append(_docstring(constructor))
    members = _members([value] if path in _WITHOUT_INHERITED else value.__mro__)
    fields, methods = [], {}
    for name, member in members.items():
        if _INTERNAL.match(name) or (member.is_attribute and _INTERNAL_FIELD.search(str(member.value))):
            continue
        if _is_field(member):
            text = " ".join(_docstring(member).split())
            fields.append(f"- `{_field(name, member)}`" + (f": {text}" if text else ""))
        elif member.is_function:
            methods[name] = member
    blocks = [_code(lines), *descriptions]
    if fields:
        blocks += ["Attributes:", "\n".join(fields)]
    for name in sorted(methods):
        blocks += [f"#### `{cls.name}.{name}`", *_function(name, methods[name])]
    return blocks


def _entry(match):
    path = match[1]
    owner, _, name = path.rpartition(".")
    if owner == "outbox_core.Outbox":
        item = _members(Outbox.__mro__)[name]
        name = f"outbox.{name}"
    else:
        item = _definition(path)
    if item.is_class:
        blocks = _class(path, item)
    elif _is_field(item):
        blocks = [_code([_field(name, item)]), _docstring(item)]
    else:
        blocks = _function(name, item)
    return "\n\n".join(filter(None, [f'<a id="{path}"></a>', f"### `{name}`", *blocks])) + "\n"


def generated_page(page):
    return _ENTRY.sub(_entry, page.read_text("utf-8"))


if __name__ == "__main__":
    for page in PAGES:
        page.write_text(generated_page(page), "utf-8")
