"""Overrides settings with ``RELAY_*`` environment variables.

``RELAY_LIMITS__FRAME_BYTES_MAX=65536`` sets ``limits.frame_bytes_max``. A double underscore separates levels. List
indexes start at 0, as in ``RELAY_LISTENERS__0__ADDRESS``, and using the index just past the end of a list appends an
entry. Values are parsed as YAML or JSON, except for text settings. If the file omits a section, the variable is applied
to that section's default value.

A variable that matches no setting is an error only if its name contains a double underscore. Other unknown variables
are ignored, because container platforms set variables such as ``RELAY_PORT`` automatically.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Final

import msgspec
import msgspec.inspect as inspect
import yaml

from relay.config.loader import schema as shapes
from relay.config.loader.error_messages import nearest, shown
from relay.config.loader.parsers import Tree, parse_json, parse_yaml
from relay.config.loader.schema import Path, dotted
from relay.errors import ConfigError

PREFIX: Final = "RELAY_"
LEVEL: Final = "__"


def override(tree: dict[str, Tree], environ: Mapping[str, str]) -> dict[Path, str]:
    """Apply the ``RELAY_*`` variables to ``tree``.

    Return a mapping from each path that was set to the name of the variable that set it. Raises ``ConfigError`` if a
    variable names no setting. Invalid values are detected later, during validation.
    """
    named = []
    for variable, value in environ.items():
        if variable.startswith(PREFIX):
            steps = variable[len(PREFIX) :].lower().split(LEVEL)
            if len(steps) > 1 or shapes.at((steps[0],)) is not None:
                named.append(([(int(step), "") if step.isdecimal() else (0, step) for step in steps], variable, value))
    done: dict[Path, str] = {}
    # Apply whole sections before the settings in them, and list entries in index order.
    for _, variable, value in sorted(named, key=lambda each: (len(each[0]), each[0])):
        _set(tree, variable, value, done)
    return done


def _set(tree: dict[str, Tree], variable: str, value: str, done: dict[Path, str]) -> None:
    """Set one value in ``tree``, creating its parent sections if necessary.

    The paths of the value and of the new sections are recorded in ``done``.
    """
    section: Tree = tree
    type_info: inspect.Type = shapes.root()
    path: Path = ()
    steps = variable[len(PREFIX) :].lower().split(LEVEL)
    for number, name in enumerate(steps):
        step: str | int = int(name) if isinstance(section, list) and name.isdecimal() else name
        inner = shapes.child(type_info, step)
        if inner is None or (isinstance(step, int) and step > len(section)):
            raise ConfigError(f"{variable}: {_explain_missing(type_info, section, path, step)}")
        path = (*path, step)
        if number == len(steps) - 1:
            _put(section, step, _value(value, inner))
            done[path] = variable
            return
        if not _is(inner, inspect.StructType, inspect.VarTupleType, inspect.DictType):
            raise ConfigError(f"{variable}: {dotted(path)} is {shapes.words(inner)}: there is nothing in it to set")
        found = _inside(section, step)
        if found is None or (shapes.is_secret(inner) and isinstance(found, str)):
            default = _default(type_info, step)
            _put(section, step, default if isinstance(default, dict | list) else _empty(inner))
            done[path] = variable
        section, type_info = _inside(section, step), inner
        if not isinstance(section, dict | list):
            raise ConfigError(f"{variable}: {dotted(path)}: expected {shapes.words(inner)}, got {shown(section)}")


def _explain_missing(type_info: inspect.Type, subtree: Tree, path: Path, step: str | int) -> str:
    """Return a message that explains why the section or list at ``path`` has no entry ``step``."""
    if isinstance(subtree, list):
        return f"{dotted(path)} is a list of {len(subtree)}: expected a number from 0 to {len(subtree)}, got {step}"
    section = shapes.section(type_info)
    names = [each.encode_name for each in section.fields] if section is not None else []
    return f"{dotted((*path, step))}: there is no such setting{nearest(str(step), names)}"


def _inside(section: Tree, step: str | int) -> Tree:
    try:
        return section[step]
    except (KeyError, IndexError, TypeError):
        return None


def _put(section: Tree, step: str | int, value: Tree) -> None:
    if isinstance(section, list) and step == len(section):
        section.append(value)
    else:
        section[step] = value


def _is(type_info: inspect.Type, *kinds: type[inspect.Type]) -> bool:
    return any(isinstance(each, kinds) for each in shapes.choices(type_info))


def _empty(type_info: inspect.Type) -> Tree:
    return [] if _is(type_info, inspect.VarTupleType) else {}


def _default(type_info: inspect.Type, step: str | int) -> Tree:
    """Return a setting's default as plain data, or None if it has none."""
    section = shapes.section(type_info)
    field = shapes.field(section, step) if section is not None and isinstance(step, str) else None
    if field is None or field.required:
        return None
    return _listed(msgspec.to_builtins(shapes.default(field)))


def _listed(tree: Tree) -> Tree:
    """Return ``tree`` with tuples converted to lists, so that their entries can be set."""
    if isinstance(tree, dict):
        return {name: _listed(value) for name, value in tree.items()}
    return [_listed(value) for value in tree] if isinstance(tree, list | tuple) else tree


def _value(text: str, type_info: inspect.Type) -> Tree:
    """Parse a variable's value as YAML, unless the setting expects text."""
    try:
        value = _parsed(text)
    except (yaml.YAMLError, ConfigError, ValueError, RecursionError):
        return text
    if not _is(type_info, inspect.StrType, inspect.LiteralType) or (
        type(value) is int and _is(type_info, inspect.IntType)
    ):
        return value
    if value is None and _is(type_info, inspect.NoneType):
        return None
    return value if isinstance(value, dict) and shapes.section(type_info) is not None else text


def _parsed(text: str) -> Tree:
    """Parse ``text`` as JSON if possible, and otherwise as YAML.

    JSON is tried first because PyYAML does not combine escaped surrogate pairs into one character.
    """
    try:
        return parse_json(text)
    except json.JSONDecodeError:
        return parse_yaml(text)


def variable_at(overrides: Mapping[Path, str], place: Path) -> str | None:
    """Return the name of the variable that set this path, or that set an enclosing section. Return None if none did."""
    for length in range(len(place), 0, -1):
        if place[:length] in overrides:
            return overrides[place[:length]]
    return None
