"""Describes, as JSON, what the imported ``relay`` offers of the things that a manual shows.

``test_last_release`` runs this file with the last release's code and with today's, and compares the descriptions::

    PYTHONPATH=CODE python -P public_names.py SOURCES [--all]

``SOURCES`` is the checkout with the manual. A Python name is public if a reference page documents it or a sample
imports it. ``--all`` adds the members of classes, the commands and the options that the manual does not show.

A description consists of nested mappings. Each key is something on which a program can rely, and so is each value
other than None. The keys in parentheses are constraints, which a later release may relax.
"""

from __future__ import annotations

import contextlib
import importlib
import inspect
import json
import math
import pkgutil
import re
import sys
import tempfile
import textwrap
from collections.abc import Iterator
from pathlib import Path
from typing import Any, Final

import click
import msgspec
from zope.interface.interface import InterfaceClass, Method

import relay
from relay.cli.main import cli
from relay.config import Config
from relay.config.loader.load import read, written_settings
from relay.errors import ConfigError
from relay.node.checks.config import problems
from relay.tap import Options

PACKAGE: Final = Path(relay.__file__).parent
LISTED_BY_NAME: Final = {"relay.errors": "errors.md", "relay.wire.kinds": "protocol.md"}
"""The modules whose names a reference page lists in tables, without their module and in any case."""
CODE: Final = re.compile(r"```.*?```|`[^`\n]+`", re.DOTALL)
DECLARED: Final = re.compile(
    r"^ *(?:export )?(?:declare )?(?:readonly |class |interface |function |type |const )*(\w+)[?(:< ]", re.MULTILINE
)
"""Matches the name in a TypeScript declaration."""
OPTIONAL_HOOK: Final = re.compile(r"(?:^ +|\), )(\w+)\(", re.MULTILINE)
"""Matches a method that only an interface's docstring lists, because a plugin need not have it."""
Description = dict[str, Any]


class Manual:
    """The pages and examples for users in a checkout, which excludes the internals."""

    def __init__(self, sources: Path) -> None:
        self.sources = sources
        self.reference = {path.name: path.read_text("utf-8") for path in sources.glob("docs/reference/*.md")}
        self.text = "\n".join(
            path.read_text("utf-8")
            for path in (sources / "README.md", *sources.glob("docs/**/*"))
            if path.suffix in (".md", ".py", ".tac", ".yaml") and "internals" not in path.relative_to(sources).parts
        )
        self._sections = [section for page in self.reference.values() for section in re.split(r"\n(?=#{1,3} )", page)]

    def dotted_names(self) -> set[str]:
        """Return the names that a reference page documents, or that a sample or an example imports."""
        mentioned = {name for page in self.reference.values() for name in re.findall(r"\brelay(?:\.\w+)+", page)}
        # A module's name alone may be that of its logger, and documents none of its contents.
        names = {name for name in filter(resolves, mentioned) if not inspect.ismodule(pkgutil.resolve_name(name))}
        for module, imported in re.findall(r"from (relay[\w.]*) import (\([^)]*|.*)", self.text):
            names.update(f"{module}.{name}" for name in re.findall(r"\w+", imported.partition("#")[0]))
        for module, page in LISTED_BY_NAME.items():
            cells = {cell.lower() for cell in re.findall(r"\| `?(\w+)`?(?= \|)", self.reference[page])}
            names.update(f"{module}.{name}" for name in dir(importlib.import_module(module)) if name.lower() in cells)
        # Many candidates are file names, host names or JavaScript.
        return {name for name in names if not name.startswith("relay.test.") and resolves(name)}

    def words_about(self, cls: type) -> set[str]:
        """Return the words in the code of the sections about a class and its bases, or else of those that name them."""
        sections: list[str] = []
        for base in filter(_is_relays, cls.__mro__):
            name = re.compile(rf"\b{base.__name__}\b")
            own = [section for section in self._sections if name.search(section.partition("\n")[0])]
            sections += own or filter(name.search, self._sections)
        return {word for section in sections for code in CODE.findall(section) for word in re.findall(r"\w+", code)}

    def programs(self) -> set[str]:
        """Return the modules that users are told to run with ``-m``. A segment in capitals is a placeholder."""
        names = re.findall(r"-m\s+(relay(?:\.\w+)+)", self.text)
        return {name for name in names if name.islower() and not name.startswith("relay.test.")}

    def configurations(self) -> Iterator[tuple[str, str]]:
        """Yield the place and the text of every file and sample that may be a configuration."""
        for pattern in ("*.*", "docs/**/*.*", "deploy/**/*.*"):
            for path in self.sources.glob(pattern):
                place = path.relative_to(self.sources).as_posix()
                if path.suffix == ".yaml":
                    yield place, path.read_text("utf-8")
                elif path.suffix == ".md":
                    blocks = re.findall(r"```(yaml|toml|json|xml)\n(.*?)```", path.read_text("utf-8"), re.DOTALL)
                    for number, (suffix, text) in enumerate(blocks, 1):
                        yield f"{place}-{number}.{suffix}", textwrap.dedent(text)


def describe(manual: Manual, is_complete: bool) -> Description:
    shown_by = None if is_complete else manual
    sections = msgspec.json.schema(Config)["$defs"]
    twistd_options = (*Options.optParameters, *getattr(Options, "optFlags", ()))
    return {
        "python": {name: describe_value(pkgutil.resolve_name(name), shown_by) for name in manual.dotted_names()},
        "setting": {name: describe_section(section) for name, section in sections.items()},
        "command": {
            "relay": describe_command(cli, "relay", shown_by),
            "twistd relay": {f"--{option[0]}": None for option in twistd_options},
            **{f"python -m {name}": {} for name in manual.programs() if is_program(name)},
        },
        "browser": {
            path.name: dict.fromkeys(DECLARED.findall(path.read_text("utf-8")))
            for path in PACKAGE.glob("client/browser/*.d.ts")
        },
        "configuration": dict(load_configurations(manual)),
    }


def resolves(name: str) -> bool:
    """Return whether a dotted name refers to a module, or to something inside one."""
    try:
        pkgutil.resolve_name(name)
    except ImportError, AttributeError:
        return False
    return True


def is_program(name: str) -> bool:
    """Return whether a module can be imported, and has a main block."""
    return resolves(name) and '__name__ == "__main__"' in inspect.getsource(sys.modules[name])


def _is_relays(cls: type) -> bool:
    return str(cls.__module__).startswith("relay.")


def describe_value(value: Any, shown_by: Manual | None = None) -> Any:
    """Describe a function by its parameters, a class by those and its members, and a number or a text by itself."""
    if isinstance(value, InterfaceClass):
        # Plugins implement these methods, so their parameters must stay exactly the same.
        methods = value.namesAndDescriptions(all=True)
        hooks = dict.fromkeys(OPTIONAL_HOOK.findall(value.__doc__ or ""))
        return hooks | {name: [*each.positional] if isinstance(each, Method) else None for name, each in methods}
    if inspect.isfunction(value):
        return describe_parameters(value)
    if not isinstance(value, type):
        return value if isinstance(value, int | str) else None

    members: Description = {}
    for name in set(dir(value)) & shown_by.words_about(value) if shown_by else dir(value):
        home = next((each for each in value.__mro__ if name in vars(each)), object)
        if not name.startswith("_") and _is_relays(home):
            member = inspect.getattr_static(value, name)
            member = member.__func__ if isinstance(member, staticmethod | classmethod) else member
            members[name] = describe_value(member, shown_by)
    # The class may be implemented in C, or be a struct whose annotations name types that only mypy imports.
    with contextlib.suppress(ValueError, TypeError, NameError):
        members["__init__"] = describe_parameters(value)
    return members


def describe_parameters(function: Any) -> Description:
    """Map each parameter to its position, or to None if it can only be passed by name."""
    description: Description = {"(required)": []}
    for position, parameter in enumerate(inspect.signature(function).parameters.values()):
        if parameter.kind is parameter.VAR_POSITIONAL:
            description["*args"] = position
        elif parameter.kind is parameter.VAR_KEYWORD:
            description["**kwargs"] = None
        else:
            description[parameter.name] = None if parameter.kind is parameter.KEYWORD_ONLY else position
            if parameter.default is parameter.empty:
                description["(required)"].append(parameter.name)
    return description


def describe_section(section: Description) -> Description:
    """Map each setting in a section of the JSON Schema to its choices and bounds."""
    description: Description = {"(required)": section.get("required", [])}
    for name, schema in section.get("properties", {}).items():
        setting = description[name] = {"(minimum)": -math.inf, "(maximum)": math.inf}
        for variant in (schema, *schema.get("anyOf", ()), schema.get("items") or {}):
            setting |= dict.fromkeys(map(str, variant.get("enum", ())))
            setting |= {f"({bound})": variant[bound] for bound in ("minimum", "maximum") if bound in variant}
    return description


def describe_command(command: click.Command, words: str, shown_by: Manual | None) -> Description:
    """Describe a command by its options and subcommands."""
    options = [each for each in command.params if isinstance(each, click.Option) and not (shown_by and each.hidden)]
    description: Description = {flag: None for option in options for flag in (*option.opts, *option.secondary_opts)}
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            inner = command.get_command(context, name)
            assert inner is not None
            # The reference lists the aliases of the top level, and everything that is not hidden.
            if not shown_by or not inner.hidden or command is cli or f"{words} {name}" in shown_by.text:
                description[name] = describe_command(inner, f"{words} {name}", shown_by)
    return description


def load_configurations(manual: Manual) -> Iterator[tuple[str, Description]]:
    """Describe each configuration that can be read by its values, and by the settings that have errors.

    An excerpt has errors in every release, in changing words. What cannot be read is meant for another program.
    """
    with tempfile.TemporaryDirectory() as directory, contextlib.chdir(directory):
        for place, text in manual.configurations():
            path = Path(Path(place).name)
            path.write_text(text, "utf-8")
            hashes = {f"RELAY_API__KEYS__{index}__HASH": "sha256$" + "0" * 64 for index in (0, 1) if "_HASH" in text}
            with contextlib.suppress(ConfigError):
                faulty = [error.partition(": ")[0] for error in problems(read(str(path), hashes))]
                values = json.dumps(written_settings(str(path), hashes), default=str, sort_keys=True)
                yield place, {"(errors)": faulty, "values": values.replace(directory, ".")}


if __name__ == "__main__":
    json.dump({"package": str(PACKAGE), **describe(Manual(Path(sys.argv[1])), "--all" in sys.argv)}, sys.stdout)
