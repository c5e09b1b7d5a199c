"""Expands ``~``, ``$NAME`` and ``${NAME}`` in the file paths of a configuration.

A path that exists as written is not expanded. An input file that is not in the working directory is also looked for in
the configuration file's directory.
"""

from __future__ import annotations

import os
import re
from collections.abc import Mapping
from typing import Any, Final, TypeVar

import msgspec

from relay.config._markers import INPUT_PATH, OUTPUT_PATH, has_marker
from relay.config.loader import plugin_values, schema
from relay.errors import ConfigError


def _settings_marked(marker: msgspec.Meta) -> dict[type, tuple[str, ...]]:
    names_by_section: dict[type, tuple[str, ...]] = {}
    for section in schema._all_sections():
        names = tuple(setting.name for setting in section.fields if has_marker(setting, marker))
        if names:
            names_by_section[section.cls] = names
    return names_by_section


READ: Final = _settings_marked(INPUT_PATH)
"""The names of each section's input paths."""
MADE: Final = _settings_marked(OUTPUT_PATH)
"""The names of each section's output paths."""

_VARIABLE: Final = re.compile(r"\$(?:(\w+)|\{(\w+)\})")

Section = TypeVar("Section", bound=msgspec.Struct)


def resolve_file_path(path: str, environ: Mapping[str, str], folder: str = "") -> str:
    """Expand ``path``. Raises ``ConfigError``.

    If the file exists only relative to the directory ``folder``, return its path in that directory.
    """
    if not path or "\0" in path or os.path.lexists(path):
        return path

    def value(match: re.Match[str]) -> str:
        name = match[1] or match[2]
        if name not in environ:
            raise ConfigError(f"{path}: the variable {name} is not set")
        return environ[name]

    text = _VARIABLE.sub(value, path)
    if text.startswith("~"):
        text = os.path.expanduser(text)
        if text.startswith("~"):
            raise ConfigError(f"{path}: there is no home directory of {text[1:].partition('/')[0] or 'this user'}")

    relative_to_file = os.path.join(folder, text)
    if folder and not os.path.lexists(text) and os.path.lexists(relative_to_file):
        return relative_to_file
    return text


def expand_all_paths(value: Section, environ: Mapping[str, str], folder: str = "") -> Section:
    """Return ``value`` with all of its file paths expanded. Raises ``ConfigError``."""
    changes: dict[str, Any] = {}
    for name in value.__struct_fields__:
        old = new = getattr(value, name)
        if isinstance(old, msgspec.Struct):
            new = expand_all_paths(old, environ, folder)
        elif isinstance(old, tuple):
            new = tuple(
                expand_all_paths(item, environ, folder) if isinstance(item, msgspec.Struct) else item for item in old
            )
        elif name == plugin_values.SECTION:
            new = plugin_values.map_references(old, lambda reference, _: expand_all_paths(reference, environ, folder))
        elif name in READ.get(type(value), ()):
            new = resolve_file_path(old, environ, folder)
        elif name in MADE.get(type(value), ()):
            new = resolve_file_path(old, environ)
        if new != old:
            changes[name] = new
    return msgspec.structs.replace(value, **changes) if changes else value


# The names in earlier releases.
found = resolve_file_path
located = expand_all_paths
