"""Lists the paths that a configuration names, and which of them are private, from the markers of its settings."""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Final, NamedTuple
from urllib.parse import unquote

from msgspec import inspect

from relay.config import Config, Listener
from relay.config._markers import DIALED, DIALED_SECRET, INPUT_PATH, OUTPUT_PATH, PUBLISHED, has_marker, private_names
from relay.config.loader import plugin_values, schema
from relay.config.types import SecretRef, Section
from relay.util.own_files import PrivatePath

CONFIGURATION_FILE: Final = "the configuration file"
STORE_SIDE_FILES: Final = ("keys.db", "key-group.*.db", "revoked.jsonl")
"""The files that are kept in the same directory as ``store.file``."""

_KEY_IN_ADDRESS: Final = re.compile(
    r":privateKey=(?P<endpoint>(?:\\.|[^\\:])+)"
    r"|[?&](?:sslkey|passfile|ssl_keyfile)=(?P<url>[^&]+)"
    r"|(?:^|\s)(?:sslkey|passfile)\s*=\s*(?:'(?P<quoted>(?:\\.|[^\\'])+)'|(?P<word>\S+))"
)
"""Matches the path of a key in a Twisted endpoint string, a URL or a PostgreSQL connection string."""


class PathSetting(NamedTuple):
    """The value of a setting that is marked as a path, and the section that it belongs to."""

    name: str
    path: str
    section: Section
    field: inspect.Field


_recorded_paths: dict[PrivatePath, None] = {}


def record_private_paths(paths: Iterable[PrivatePath]) -> None:
    """Record private files that a loaded ``Config`` does not name, such as those that its secrets were read from.

    The record belongs to the process, because an application may load a configuration and then give it to a node.
    """
    _recorded_paths.update(dict.fromkeys(paths))


def path_settings(config: Config) -> Iterator[PathSetting]:
    """Yield each path setting that has a value."""
    for place, value, section, field in _settings(config, ()):
        if value and (has_marker(field, INPUT_PATH) or has_marker(field, OUTPUT_PATH)):
            yield PathSetting(schema.dotted(place), str(value), section, field)


def published_directories(config: Config) -> list[PathSetting]:
    """Return the settings that name a directory from which clients can download files."""
    return [setting for setting in path_settings(config) if has_marker(setting.field, PUBLISHED)]


def private_paths(config: Config) -> Iterator[PrivatePath]:
    """Yield what a node with this configuration must not serve. A path setting is private unless it is marked."""
    yield from tuple(_recorded_paths)
    for setting in path_settings(config):
        is_input = has_marker(setting.field, INPUT_PATH)
        patterns = private_names(setting.field)
        if patterns is None:
            yield PrivatePath(setting.name, setting.path, is_input=is_input)
        else:
            yield from (PrivatePath(setting.name, setting.path, pattern, is_input) for pattern in patterns)

    store = os.path.join(config.data, config.store.file)
    yield PrivatePath("store.file", store, is_input=False)
    for pattern in STORE_SIDE_FILES:
        yield PrivatePath("store.file", os.path.dirname(store), pattern, is_input=False)

    for place, value, section, field in _settings(config, ()):
        is_listened_on = field.name == "listen" or (field.name == "address" and isinstance(section, Listener))
        if is_listened_on or has_marker(field, DIALED) or has_marker(field, DIALED_SECRET):
            for address in value if isinstance(value, tuple) else (value,):
                if isinstance(address, str):
                    yield from (PrivatePath(schema.dotted(place), path) for path in _keys_in_address(address))


def files_to_read(config: Config, file: str | None) -> list[PrivatePath]:
    """Return the absolute paths of ``file`` and of the secrets' files. Call this before the secrets are resolved."""
    secrets = [setting for setting in path_settings(config) if isinstance(setting.section, SecretRef)]
    named = [(setting.name, setting.path) for setting in secrets]
    if file:
        named.append((CONFIGURATION_FILE, file))
    return [PrivatePath(name, os.path.abspath(path)) for name, path in named]


def contains(directory: str, path: str) -> bool:
    """Return whether ``path`` is ``directory`` or lies in it, either as a symbolic link or as its target."""
    if "\0" in directory or "\0" in path:
        return False
    parent, name = os.path.split(os.path.abspath(path))
    locations = (Path(os.path.realpath(parent), name), Path(os.path.realpath(path)))
    return any(location.is_relative_to(os.path.realpath(directory)) for location in locations)


def _keys_in_address(address: str) -> Iterator[str]:
    for match in _KEY_IN_ADDRESS.finditer(address):
        if match["url"]:
            yield unquote(match["url"])
        else:
            yield re.sub(r"\\(.)", r"\1", match["endpoint"] or match["quoted"] or match["word"])


def _settings(value: object, path: schema.Path) -> Iterator[tuple[schema.Path, object, Section, inspect.Field]]:
    """Yield the place, value, section and declaration of each setting in ``value`` that is not empty."""
    if isinstance(value, tuple):
        for index, item in enumerate(value):
            yield from _settings(item, (*path, index))
    elif isinstance(value, Section):
        for field in schema.struct(type(value)).fields:
            item = getattr(value, field.name)
            if item:
                yield (*path, field.name), item, value, field
                yield from _settings(item, (*path, field.name))

    # Of the free-form sections, only this one can refer to files.
    if isinstance(value, Config):
        references: list[tuple[SecretRef, schema.Path]] = []
        plugin_values.map_references(value.plugin_settings, lambda *found: references.append(found))
        for reference, place in references:
            yield from _settings(reference, place)
