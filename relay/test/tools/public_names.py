"""Records a revision's public names as JSON: the Python API, settings, commands and their options, the browser modules,
logger names, and the programs that the manual runs.

As ``docs/reference/compatibility.md`` says, a new Python name is public only if a reference page documents it or a
sample imports it.

``test_public_names`` runs the last release's copy of this program, and checks today's code against its record::

    python -m relay.test.tools.public_names FILE
"""

from __future__ import annotations

import ast
import contextlib
import importlib
import inspect
import json
import pkgutil
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from types import ModuleType
from typing import Any, Final

import click
import msgspec
from zope.interface.interface import InterfaceClass, Method

import relay

PACKAGE: Final = Path(relay.__file__).parent
DOCS: Final = PACKAGE.parent / "docs"
LISTED_BY_NAME: Final = {"relay.errors": "errors.md", "relay.wire.kinds": "protocol.md"}
"""The modules whose names a reference page lists in tables, without their module and in any case."""
CODE: Final = re.compile(r"```.*?```|`[^`\n]+`", re.DOTALL)
DECLARED: Final = re.compile(
    r"^ *(?:export )?(?:declare )?(?:readonly |class |interface |function |type |const )*(\w+)[?(:< ]", re.MULTILINE
)
"""Matches the name in a TypeScript declaration."""
Found = dict[str, Any]


def record() -> Found:
    """Return the record of the checkout that ``relay`` was imported from."""
    return {
        "modules": public_api(),
        "documented": sorted(set(documented_names())),
        "programs": sorted(set(documented_programs())),
        **interfaces(),
    }


def available(recorded: Found) -> Found:
    """Describe those names of a record's modules that still exist."""
    return {name: dict(names(importlib.import_module(name), selected)) for name, selected in recorded.items()}


def interfaces() -> Found:
    """Return the public names other than Python's: settings, command lines, loggers and browser declarations."""
    from relay.cli.main import cli
    from relay.config import Config
    from relay.tap import Options

    return {
        "settings": {name: dict(settings(each)) for name, each in msgspec.json.schema(Config)["$defs"].items()},
        "commands": dict(commands(cli, "relay")),
        "twistd": " ".join(sorted(each[0] for each in (*Options.optParameters, *getattr(Options, "optFlags", ())))),
        "loggers": " ".join(sorted(set(loggers()))),
        "browser": dict(browser()),
    }


def public_api() -> Found:
    """Describe each documented name, by module. A class has only its documented members."""
    sections = [section for page in _reference_pages() for section in re.split(r"\n(?=#{1,3} )", page)]
    modules: Found = {}
    for dotted_name in sorted(set(documented_names())):
        module, name = _split_at_module(dotted_name)
        found = modules.setdefault(module.__name__, {})
        found.update(names(module, [name]))
        if name in found and inspect.isclass(getattr(module, name)):
            bases = [base.__name__ for base in getattr(module, name).__mro__ if base.__module__.startswith("relay.")]
            words = {"()"}.union(*(_words_about(class_name, sections) for class_name in {name, *bases}))
            found[name] = {member: value for member, value in found[name].items() if member in words}
    return modules


def _split_at_module(dotted_name: str) -> tuple[ModuleType, str]:
    """Return the module that a dotted name leads into, and the name that follows it, or "" if none does."""
    path, *rest = dotted_name.split(".")
    while rest and inspect.ismodule(pkgutil.resolve_name(f"{path}.{rest[0]}")):
        path = f"{path}.{rest.pop(0)}"
    return pkgutil.resolve_name(path), rest[0] if rest else ""


def _words_about(class_name: str, sections: list[str]) -> set[str]:
    """Return the words in the code of a class's own sections, or else of those that mention it."""
    name = re.compile(rf"\b{class_name}\b")
    own = [section for section in sections if name.search(section.partition("\n")[0])]
    relevant = own or filter(name.search, sections)
    return {word for section in relevant for code in CODE.findall(section) for word in re.findall(r"\w+", code)}


def documented_names() -> Iterator[str]:
    """Yield the dotted names that a reference page documents, or that a sample or an example imports."""
    mentioned = {name for page in _reference_pages() for name in re.findall(r"\brelay(?:\.\w+)+", page)}
    # A module's name alone may be that of its logger, and documents none of its contents.
    candidates = {name for name in filter(resolves, mentioned) if not inspect.ismodule(pkgutil.resolve_name(name))}
    for text in _documentation():
        for module, imported in re.findall(r"from (relay[\w.]*) import (\([^)]*|.*)", text):
            candidates.update(f"{module}.{name}" for name in re.findall(r"\w+", imported.partition("#")[0]))
    for module, page in LISTED_BY_NAME.items():
        text = (DOCS / "reference" / page).read_text("utf-8")
        cells = {cell.lower() for cell in re.findall(r"\| `?(\w+)`?(?= \|)", text)}
        candidates.update(f"{module}.{name}" for name in dir(importlib.import_module(module)) if name.lower() in cells)
    # Many candidates are file names, host names or JavaScript.
    yield from (name for name in candidates if not name.startswith("relay.test.") and resolves(name))


def documented_programs() -> Iterator[str]:
    """Yield each module that the manual tells users to run with ``-m``."""
    for text in _documentation():
        names = re.findall(r"-m\s+(relay(?:\.\w+)+)", text)
        # A segment in capitals is a placeholder.
        yield from (name for name in names if name.islower() and not name.startswith("relay.test."))


def _reference_pages() -> list[str]:
    return [path.read_text("utf-8") for path in (DOCS / "reference").glob("*.md")]


def _documentation() -> Iterator[str]:
    """Yield the text of the pages and examples for users, which excludes the internals."""
    for path in (PACKAGE.parent / "README.md", *DOCS.rglob("*")):
        if path.suffix in (".md", ".py", ".yaml") and {"node_modules", "internals"}.isdisjoint(path.parts):
            yield path.read_text("utf-8")


def resolves(name: str) -> bool:
    """Return whether a dotted name refers to a module, or to something inside one."""
    try:
        pkgutil.resolve_name(name)
    except (ImportError, AttributeError):
        return False
    return True


def settings(section: Found) -> Iterator[tuple[str, Found]]:
    """Yield each setting in a section of the JSON Schema, with its choices, its bounds and whether it is required."""
    for name, schema in section.get("properties", {}).items():
        found: Found = {"required": name in section.get("required", ())}
        for each in (schema, *schema.get("anyOf", ()), schema.get("items") or {}):
            found |= {key: each[key] for key in ("enum", "minimum", "maximum") if key in each}
        yield name, found


def names(module: ModuleType, selected: Iterable[str]) -> Iterator[tuple[str, Any]]:
    """Yield each of the ``selected`` names that ``module`` has, with its description."""
    for name in selected:
        if not name.startswith("_") and hasattr(module, name):
            yield name, described(getattr(module, name))


def described(value: Any) -> Any:
    """Describe a value: a function by its parameters, a class by those and its members, an int or str by itself."""
    if isinstance(value, InterfaceClass):
        # Plugins implement these methods, so their parameters must stay exactly the same.
        found = sorted(value.namesAndDescriptions(all=True))
        return {name: [*each.positional] if isinstance(each, Method) else "" for name, each in found}
    if inspect.isfunction(value):
        return arguments(value)
    if not isinstance(value, type):
        return value if isinstance(value, int | str) else ""
    members: Found = {}
    for name in dir(value):
        home = next((each for each in value.__mro__ if name in vars(each)), object)
        if not name.startswith("_") and str(home.__module__).startswith("relay."):
            member = inspect.getattr_static(value, name)
            members[name] = described(member.__func__ if isinstance(member, staticmethod | classmethod) else member)
    # The class may be implemented in C, or be a struct whose annotations name types that only mypy imports.
    with contextlib.suppress(ValueError, TypeError, NameError):
        members["()"] = arguments(value)
    return members


def arguments(function: Any) -> str:
    """Format the parameter names. ``name=`` marks an optional one, and those after ``*`` are keyword-only."""
    return "(" + " ".join(_arguments(inspect.signature(function).parameters.values())) + ")"


def _arguments(parameters: Iterable[inspect.Parameter]) -> Iterator[str]:
    named = False
    for each in parameters:
        if each.kind is each.KEYWORD_ONLY and not named:
            named = True
            yield "*"
        stars = "*" if each.kind is each.VAR_POSITIONAL else "**" if each.kind is each.VAR_KEYWORD else ""
        named = named or stars == "*"
        yield f"{stars}{each.name}{'' if each.default is each.empty else '='}"


def commands(command: click.Command, path: str) -> Iterator[tuple[str, str]]:
    """Yield the path of ``command`` and of each subcommand, with its options and arguments."""
    yield path, " ".join(sorted(name for each in command.params for name in (*each.opts, *each.secondary_opts)))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            yield from commands(inner, f"{path} {name}")


def browser() -> Iterator[tuple[str, str]]:
    """Yield each browser declaration file, with the exports, methods, options and fields that it declares."""
    for path in PACKAGE.rglob("*.d.ts"):
        yield path.name, " ".join(sorted(set(DECLARED.findall(path.read_text("utf-8")))))


def loggers() -> Iterator[str]:
    """Yield the names of relay's loggers, which users can refer to in ``log.levels``."""
    for path in PACKAGE.rglob("*.py"):
        parts = path.relative_to(PACKAGE.parent).with_suffix("").parts
        if parts[1] in ("test", "bench"):
            continue
        source = path.read_text("utf-8")
        if "Logger" not in source:
            continue  # Parsing is slow.
        for node in ast.walk(ast.parse(source)):
            if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "Logger":
                given = [each.value.value for each in node.keywords if isinstance(each.value, ast.Constant)]
                yield str(given[0]) if given else ".".join(parts)


if __name__ == "__main__":
    text = json.dumps(record(), indent=1, sort_keys=True, ensure_ascii=False, default=str)
    Path(sys.argv[1]).write_text(text + "\n", "utf-8")
