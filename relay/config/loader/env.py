"""Overrides settings with ``RELAY_*`` environment variables.

``RELAY_LIMITS__FRAME_BYTES_MAX=65536`` sets ``limits.frame_bytes_max``. A double underscore separates levels. List
indexes start at 0, as in ``RELAY_LISTENERS__0__ADDRESS``, and using the index just past the end of a list appends an
entry. Values are parsed as YAML or JSON, except for text settings. A variable changes only its own setting. If the
file omits the section or list around it, the rest comes from the registry's configuration, or else from the defaults.

A variable that matches no setting is an error only if its name contains a double underscore. Other unknown variables
are ignored, because container platforms set variables such as ``RELAY_PORT`` automatically.
"""

from __future__ import annotations

import copy
import json
from collections.abc import Mapping
from typing import Final

import msgspec.inspect as inspect
import yaml

from relay.config.loader import schema
from relay.config.loader.error_messages import format_for_error, suggest_closest
from relay.config.loader.parsers import Tree, parse_json
from relay.config.loader.retired import is_retired
from relay.config.loader.schema import Path, dotted
from relay.config.loader.yaml_versions import Ambiguity, load_yaml
from relay.errors import ConfigError

PREFIX: Final = "RELAY_"
LEVEL: Final = "__"


def override(tree: dict[str, Tree], environ: Mapping[str, str], remote: Tree = None) -> dict[Path, str]:
    """Apply the ``RELAY_*`` variables to ``tree``, which the caller then merges over the registry's ``remote`` tree.

    Return a mapping from each path that was set to the name of the variable that set it. Raises ``ConfigError`` if a
    variable names no setting. Invalid values are detected later, during validation.
    """
    variables = [variable for variable in environ if _is_override(variable)]
    sources: dict[Path, str] = {}
    for variable in sorted(variables, key=_application_order):
        _apply_variable(tree, variable, environ[variable], remote, sources)
    return sources


def variables_for(environ: Mapping[str, str], *paths: Path) -> dict[str, str]:
    """Return the variables that set one of ``paths``, or a setting within one."""
    prefixes = [[str(step) for step in path] for path in paths]
    return {
        variable: value
        for variable, value in environ.items()
        if _is_override(variable) and any(_split_variable(variable)[: len(prefix)] == prefix for prefix in prefixes)
    }


def _split_variable(variable: str) -> list[str]:
    return variable.removeprefix(PREFIX).lower().split(LEVEL)


def _is_override(variable: str) -> bool:
    if not variable.startswith(PREFIX):
        return False
    steps = _split_variable(variable)
    return len(steps) > 1 or schema.at((steps[0],)) is not None or is_retired((steps[0],))


def _application_order(variable: str) -> tuple[int, list[tuple[int, str]]]:
    """Sort whole sections before the settings in them, and list entries by index."""
    steps = _split_variable(variable)
    return len(steps), [(int(step), "") if step.isdecimal() else (0, step) for step in steps]


def _apply_variable(tree: dict[str, Tree], variable: str, value: str, remote: Tree, sources: dict[Path, str]) -> None:
    """Set one value in ``tree``, creating its parent sections if necessary.

    The paths of the value and of the new sections are recorded in ``sources``.
    """
    section: Tree = tree
    type_info: inspect.Type = schema.root()
    path: Path = ()
    steps = _split_variable(variable)
    for depth, name in enumerate(steps):
        step: str | int = int(name) if isinstance(section, list) and name.isdecimal() else name
        inner = inspect.StrType() if is_retired((*path, step)) else schema.child(type_info, step)
        if inner is None or (isinstance(step, int) and step > len(section)):
            raise ConfigError(f"{variable}: {_explain_missing(type_info, section, path, step)}")

        path = (*path, step)
        if depth == len(steps) - 1:
            _set_entry(section, step, _parse_value(variable, value, inner))
            sources[path] = variable
            return

        if not schema.allows(inner, inspect.StructType, inspect.VarTupleType, inspect.DictType):
            raise ConfigError(f"{variable}: {dotted(path)} is {schema.words(inner)}: there is nothing in it to set")
        existing = _get_entry(section, step)
        remote = _get_entry(remote, step) if isinstance(section, dict) else None
        if existing is None and isinstance(remote, dict | list):
            # Sections are merged later, but a local list replaces the registry's, so it must begin as a copy.
            _set_entry(section, step, copy.deepcopy(remote) if isinstance(remote, list) else {})
        elif existing is None or (schema.accepts_reference(inner) and isinstance(existing, str)):
            default = schema.default_at(path)
            _set_entry(section, step, default if isinstance(default, dict | list) else _empty_container(inner))
            sources[path] = variable

        section = _get_entry(section, step)
        type_info = inner
        is_expected_list = isinstance(section, list) and schema.allows(inner, inspect.VarTupleType, inspect.AnyType)
        if not isinstance(section, dict) and not is_expected_list:
            raise ConfigError(
                f"{variable}: {dotted(path)}: expected {schema.words(inner)}, got {format_for_error(section)}"
            )


def _explain_missing(type_info: inspect.Type, subtree: Tree, path: Path, step: str | int) -> str:
    """Return a message that explains why the section or list at ``path`` has no entry ``step``."""
    if isinstance(subtree, list):
        return f"{dotted(path)} is a list of {len(subtree)}: expected a number from 0 to {len(subtree)}, got {step}"
    section = schema.section(type_info)
    names = [setting.encode_name for setting in section.fields] if section is not None else []
    return f"{dotted((*path, step))}: there is no such setting{suggest_closest(str(step), names)}"


def _get_entry(section: Tree, step: str | int) -> Tree:
    try:
        return section[step]
    except KeyError, IndexError, TypeError:
        return None


def _set_entry(section: Tree, step: str | int, value: Tree) -> None:
    if isinstance(section, list) and step == len(section):
        section.append(value)
    else:
        section[step] = value


def _empty_container(type_info: inspect.Type) -> Tree:
    return [] if schema.allows(type_info, inspect.VarTupleType) else {}


def _parse_value(variable: str, text: str, type_info: inspect.Type) -> Tree:
    """Parse a variable's value as YAML, unless the setting expects text. Raises ``ConfigError`` if it is ambiguous."""
    try:
        parsed, ambiguities = _parse_json_or_yaml(text, type_info)
    except yaml.YAMLError, ConfigError, ValueError, RecursionError:
        return text

    value = _value_or_text(parsed, text, type_info)
    for ambiguity in ambiguities:
        # The versions cannot differ about a variable that both leave as it is written.
        is_verbatim = ambiguity.is_whole_text and schema.allows(type_info, inspect.StrType, inspect.LiteralType)
        if not is_verbatim or _value_or_text(ambiguity.value_in_1_1, text, type_info) != value:
            line = f"line {ambiguity.line}: " if "\n" in text.strip() else ""
            raise ConfigError(f"{variable}: {line}{ambiguity.problem}")
    return value


def _value_or_text(value: Tree, text: str, type_info: inspect.Type) -> Tree:
    """Return the parsed ``value``, or the variable's ``text`` if the setting expects text instead."""
    expects_text = schema.allows(type_info, inspect.StrType, inspect.LiteralType)
    is_valid_integer = type(value) is int and schema.allows(type_info, inspect.IntType)
    if not expects_text or is_valid_integer:
        return value
    if isinstance(value, list) and schema.allows(type_info, inspect.VarTupleType):
        return value
    if isinstance(value, bool) and schema.allows(type_info, inspect.BoolType):
        return value
    if value is None and schema.allows(type_info, inspect.NoneType):
        return None
    return value if isinstance(value, dict) and schema.section(type_info) is not None else text


def _parse_json_or_yaml(text: str, type_info: inspect.Type) -> tuple[Tree, list[Ambiguity]]:
    """Parse ``text`` as JSON if possible, and otherwise as YAML. Return its value and its ambiguities.

    JSON is tried first because PyYAML does not combine escaped surrogate pairs into one character.
    """
    try:
        return parse_json(text), []
    except json.JSONDecodeError:
        document = load_yaml(text, type_info)
        return document.value, document.ambiguities


def variable_at(overrides: Mapping[Path, str], place: Path) -> str | None:
    """Return the name of the variable that set this path, or that set an enclosing section. Return None if none did."""
    for length in range(len(place), 0, -1):
        if place[:length] in overrides:
            return overrides[place[:length]]
    return None
