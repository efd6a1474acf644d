"""Turns each Python block of a Markdown page into a module with the page's line numbers.

A block may use a name without defining it, or import it from the application. The name is then looked up in the page's
earlier blocks, in VARIABLES, and among the names of the outbox and of libraries. Any other name is a placeholder for
the application's code, and has the type Any.
"""

import ast
import builtins
import inspect
import re
import symtable
import sys
import textwrap
from importlib.metadata import packages_distributions

import outbox_core
import outbox_core.dev
import outbox_core.errors
import outbox_core.webhook
from tests.acceptance.stack import ROOT

VARIABLES = {
    "app": "Celery",
    "celery_app": "Celery",
    "outbox": "Outbox",
    "celery_outbox": "Outbox",
    "kit": "OutboxTest",
    "test": "OutboxTest",
    "run": "Run",
    "observation": "Observation",
    "calls": "list[BatchCall]",
    "api": "FastAPI",
    "flask_app": "Flask",
    "tmp_path": "Path",
}
"""The types of well-known variables, which also apply to parameters without an annotation."""

_LIBRARIES = {*sys.stdlib_module_names, "celery", "httpx", "outbox_core", "psycopg", "pymongo", "pytest"}
_INSTALLED = {*_LIBRARIES, *packages_distributions()} - {"tasks", "tests"}  # Applications also use these names.
_COMMON_VARIABLES = {"code", "email", "locale", "numbers", "profile", "queue", "resource", "select", "site", "token"}
_NAMES_BY_MODULE = {
    "celery": ["Celery", "Task", "chain", "chord", "group", "shared_task"],
    "celery.schedules": ["crontab"],
    "contextlib": ["asynccontextmanager", "contextmanager"],
    "datetime": ["UTC", "datetime", "timedelta"],
    "fastapi": ["Depends", "FastAPI"],
    "flask": ["Flask"],
    "pathlib": ["Path"],
    "pydantic": ["BaseModel"],
    "pymongo": ["AsyncMongoClient", "MongoClient"],
    "sqlalchemy.ext.asyncio": ["AsyncSession"],
    "sqlalchemy.orm": ["Session"],
    "outbox_core.dev": outbox_core.dev.__all__,
    "outbox_core.errors": [name for name in vars(outbox_core.errors) if name.endswith("Error")],
    "outbox_core.settings": ["Settings", "load_settings"],
    "outbox_core.webhook": outbox_core.webhook.__all__,
    "outbox_core": outbox_core.__all__,
}
_BLOCK = re.compile(
    r"^ *(?P<fence>`{3,}|~{3,}) *(?:py|python3?|pycon)\b.*\n(?P<code>(?s:.*?))^ *(?P=fence)", re.MULTILINE
)
_REFERENCE_ENTRY = re.compile(r'^<a id="(\S+)\.([A-Z]\w+)"></a>$', re.MULTILINE)
_API_PAGES = sorted(ROOT.glob("docs/reference/*-api.md"))
_PROMPTS = (">>> ", "... ")


def pages():
    """Return the text of the README and of each page of the manual, by path, without the generated API pages."""
    paths = [ROOT / "README.md", *sorted(ROOT.glob("docs/**/*.md"))]
    return {str(path.relative_to(ROOT)): path.read_text() for path in paths if path not in _API_PAGES}


def _known_imports():
    imports = {name: f"import {name}" for name in _LIBRARIES - _COMMON_VARIABLES}
    for module, name in _REFERENCE_ENTRY.findall("\n".join(path.read_text() for path in _API_PAGES)):
        imports[name] = f"from {module} import {name}"
    for module, names in _NAMES_BY_MODULE.items():
        imports |= {name: f"from {module} import {name}" for name in names}
    return imports


_IMPORTS = _known_imports()


def modules_of(page, text):
    """Yield a module's name and source for each block. Raises SyntaxError with the page and line."""
    earlier = {}
    for block in _BLOCK.finditer(text):
        fence_line = text.count("\n", 0, block.start("code"))
        module = re.sub(r"\W", "_", f"{page}_{fence_line}")
        source = "\n" * fence_line + _without_prompts(textwrap.dedent(block["code"]))
        compiled = compile(source, page, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT)
        source = _annotate_parameters(_without_application_imports(source))
        if compiled.co_flags & inspect.CO_COROUTINE:
            source = "\nasync def _block() -> None:" + textwrap.indent(source[1:], "    ")
        table = symtable.symtable(source, page, "exec")
        defined = {symbol.get_name() for symbol in table.get_symbols() if symbol.is_local()}
        missing = set(_global_names(table)) - defined - set(vars(builtins)) - {"__file__"}
        declarations = [earlier.get(name) or _declaration(name) for name in sorted(missing)]
        yield module, "; ".join(["import typing as _typing", *declarations]) + source
        earlier |= {name: f"from {module} import {name}" for name in defined}


def _without_prompts(code):
    """Keep only the input of an interactive session."""
    if not re.search(r"^>>> ", code, re.MULTILINE):
        return code
    return "\n".join(line.partition(" ")[2] if line.startswith(_PROMPTS) else "" for line in code.splitlines())


def _is_installed(module):
    return module.partition(".")[0] in _INSTALLED


def _imports_application(node):
    if isinstance(node, ast.ImportFrom):
        return node.level > 0 or not _is_installed(node.module)
    return isinstance(node, ast.Import) and not _is_installed(node.names[0].name)


def _without_application_imports(source):
    lines = source.splitlines()
    for node in filter(_imports_application, ast.walk(ast.parse(source))):
        for index in range(node.lineno - 1, node.end_lineno):
            lines[index] = " " * node.col_offset + "pass"
    return "\n".join(lines)


def _annotate_parameters(source):
    lines = source.splitlines()
    for function in ast.walk(ast.parse(source)):
        if not isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef):
            continue
        types = dict(VARIABLES)
        if any("bind=True" in ast.unparse(decorator) for decorator in function.decorator_list):
            types["self"] = "AsyncDurableTask" if isinstance(function, ast.AsyncFunctionDef) else "DurableTask"
        for parameter in reversed(function.args.args):
            if parameter.annotation is None and parameter.arg in types:
                line = lines[parameter.lineno - 1]
                end = parameter.end_col_offset
                lines[parameter.lineno - 1] = f"{line[:end]}: {types[parameter.arg]}{line[end:]}"
    return "\n".join(lines)


def _global_names(table):
    yield from (symbol.get_name() for symbol in table.get_symbols() if symbol.is_global())
    for child in table.get_children():
        yield from _global_names(child)


def _declaration(name):
    if name in VARIABLES:
        imports = [_IMPORTS[word] for word in re.findall(r"[A-Z]\w+", VARIABLES[name])]
        return "; ".join([*imports, f"{name} = _typing.cast({VARIABLES[name]}, ...)"])
    return _IMPORTS.get(name, f"from placeholders import {name}")
