"""Names that programs use, as a value to compare: modules with their classes and functions, protocol numbers, settings,
commands with their options, the browser's modules, and names in the log.

Of modules in ``CALLED`` the arguments and the members of classes are taken, too: applications and plugins call those.

``PYTHONPATH=CHECKOUT python -P relay/test/tools/public_names.py FILE`` writes those of a release; ``test_public_names``
holds every later version to them.
"""

from __future__ import annotations

import ast
import contextlib
import functools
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

MODULES: Final = (
    "relay.app", "relay.hooks", "relay.interfaces", "relay.errors", "relay.client", "relay.wire", "relay.config",
    "relay.config_auth", "relay.core.identity", "relay.core.permissions", "relay.reactor.uv", "relay.tap",
)  # fmt: skip
CALLED: Final = (
    "relay.app", "relay.hooks", "relay.interfaces", "relay.errors", "relay.client.tx", "relay.client.aio",
    "relay.client.api", "relay.client.api_channels", "relay.client.queues", "relay.client.events",
    "relay.client.options", "relay.client.taking", "relay.wire.kinds", "relay.wire.message", "relay.wire.names",
    "relay.wire.filters", "relay.wire.bodies", "relay.wire.contracts", "relay.config", "relay.config_auth",
    "relay.core.identity", "relay.core.permissions", "relay.reactor.uv", "relay.tap",
)  # fmt: skip
HANDS_ON: Final = ("relay.config",)
"""What these import from relay is public under their names, too."""
DECLARED: Final = re.compile(
    r"^ *(?:export )?(?:declare )?(?:readonly |class |interface |function |type |const )*(\w+)[?(:< ]", re.MULTILINE
)
"""A name at the beginning of a declaration."""
Found = dict[str, Any]  # Any: JSON


@functools.cache
def collect(imported: bool = False, recorded: tuple[str, ...] = ()) -> Found:
    """All of it. ``imported``: also what modules have from others, as programs may take it from there."""
    from relay.cli.main import cli
    from relay.config import Config
    from relay.tap import Options

    return {
        "modules": {module.__name__: dict(names(module, imported)) for module in modules(recorded)},
        "settings": {name: dict(settings(each)) for name, each in msgspec.json.schema(Config)["$defs"].items()},
        "commands": dict(commands(cli, "relay")),
        "twistd": " ".join(sorted(each[0] for each in (*Options.optParameters, *getattr(Options, "optFlags", ())))),
        "loggers": " ".join(sorted(set(loggers()))),
        "browser": dict(browser()),
    }


def settings(section: Found) -> Iterator[tuple[str, Found]]:
    """Each setting of a section of the JSON Schema: its choices and bounds, and whether it has to be there."""
    for name, schema in section.get("properties", {}).items():
        found: Found = {"required": name in section.get("required", ())}
        for each in (schema, *schema.get("anyOf", ()), schema.get("items") or {}):
            found |= {key: each[key] for key in ("enum", "minimum", "maximum") if key in each}
        yield name, found


def modules(recorded: Iterable[str]) -> Iterator[ModuleType]:
    """Import the modules named in ``recorded``, and every public module of today except the compiled ones."""
    yield from map(importlib.import_module, recorded)
    for name in MODULES:
        module = importlib.import_module(name)
        yield module
        if hasattr(module, "__path__") and name not in HANDS_ON:
            for each in pkgutil.walk_packages(module.__path__, f"{name}."):
                if not each.name.rpartition(".")[2].startswith("_"):
                    yield importlib.import_module(each.name)


def names(module: ModuleType, imported: bool) -> Iterator[tuple[str, Any]]:  # Any: JSON
    """What a module defines, without underscore; with ``imported`` all that it has."""
    own = vars(module) if imported else _defined(module)
    for name, value in sorted(vars(module).items()):
        if name in own and not name.startswith("_") and not isinstance(value, ModuleType):
            yield name, described(value) if module.__name__ in CALLED else ""


def _defined(module: ModuleType) -> set[str]:
    """The names of its classes, functions and values."""
    found = set(getattr(module, "__all__", ()))
    for node in ast.parse(inspect.getsource(module)).body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            found.add(node.name)
        elif isinstance(node, ast.Assign | ast.AnnAssign):
            targets = node.targets if isinstance(node, ast.Assign) else [node.target]
            found |= {each.id for target in targets for each in ast.walk(target) if isinstance(each, ast.Name)}
        elif isinstance(node, ast.ImportFrom) and module.__name__ in HANDS_ON and "relay" in str(node.module):
            found |= {each.asname or each.name for each in node.names}
    return found


def described(value: Any) -> Any:  # Any: whatever a module may define; JSON
    """The arguments of a function; of a class those and its members; a number or text itself."""
    if isinstance(value, InterfaceClass):
        # Plugins provide these methods: what they are called with stays exactly the same.
        found = sorted(value.namesAndDescriptions(all=True))
        return {name: [*each.positional] if isinstance(each, Method) else "" for name, each in found}
    if inspect.isfunction(value):
        return arguments(value)
    if not isinstance(value, type):
        return value if isinstance(value, int | str) else ""
    members: Found = {}
    for name in dir(value):
        home = next((each for each in value.__mro__ if name in vars(each)), object)
        if not name.startswith("_") and home.__module__.startswith("relay."):
            member = inspect.getattr_static(value, name)
            members[name] = described(member.__func__ if isinstance(member, staticmethod | classmethod) else member)
    with contextlib.suppress(ValueError, TypeError):  # a class of C, or one that is not to be called
        members["()"] = arguments(value)
    return members


def arguments(function: Any) -> str:  # Any: callable
    """Their names: ``name=`` may be left out, those behind ``*`` are given by name."""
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
    """Each command with its options and arguments."""
    yield path, " ".join(sorted(name for each in command.params for name in (*each.opts, *each.secondary_opts)))
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            yield from commands(inner, f"{path} {name}")


def browser() -> Iterator[tuple[str, str]]:
    """What the browser's modules declare: exports, methods, options and fields."""
    for path in Path(relay.__file__).parent.rglob("*.d.ts"):
        yield path.name, " ".join(sorted(set(DECLARED.findall(path.read_text("utf-8")))))


def loggers() -> Iterator[str]:
    """The names under which relay logs, which ``log.levels`` may say."""
    package = Path(relay.__file__).parent
    for path in package.rglob("*.py"):
        parts = path.relative_to(package.parent).with_suffix("").parts
        if parts[1] in ("test", "bench"):
            continue
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Call) and ast.unparse(node.func) == "Logger":
                given = [each.value.value for each in node.keywords if isinstance(each.value, ast.Constant)]
                yield str(given[0]) if given else ".".join(parts)


if __name__ == "__main__":
    text = json.dumps(collect(), indent=1, sort_keys=True, ensure_ascii=False, default=str)
    Path(sys.argv[1]).write_text(text + "\n", "utf-8")
