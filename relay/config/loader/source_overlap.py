"""Finds the directories in ``config_sources`` that overlap the node's configuration or data.

Clients can read a source's documents, and may be able to write them. This check is part of loading, because the paths
of the configuration file and of the secrets' files are not known afterwards.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path

import msgspec

from relay.config import Config
from relay.config.components import Component
from relay.config.config_sources import ConfigSource
from relay.config.loader import schema
from relay.config.loader.paths import MADE, READ


def source_overlaps(config: Config, file: str | None) -> Iterator[tuple[schema.Path, str]]:
    """Yield the setting and an error message for each source whose directory must not be mirrored."""
    if not config.config_sources:
        return
    own_paths = list(_own_paths(config, ()))
    if file:
        own_paths.append(("the configuration file", file, False))

    for index, source in enumerate(config.config_sources):
        if not source.directory or "\0" in source.directory:
            continue
        for description, path, allows_subdirectories in own_paths:
            is_inside = not allows_subdirectories and contains(path, source.directory)
            if is_inside or contains(source.directory, path):
                setting = ("config_sources", index, "directory")
                yield setting, overlap_message(index, source, f"{description} ({path})")
                break


def overlap_message(index: int, source: ConfigSource, other: str) -> str:
    """Describe that the directory of ``source`` overlaps ``other``."""
    return (
        f"config_sources[{index}].directory: {source.directory} overlaps {other}; "
        "give the documents a directory of their own"
    )


def contains(directory: str, path: str) -> bool:
    """Return whether ``path`` is ``directory`` or lies in it, either as a symbolic link or as its target."""
    if "\0" in directory or "\0" in path:
        return False
    parent, name = os.path.split(os.path.abspath(path))
    locations = (Path(os.path.realpath(parent), name), Path(os.path.realpath(path)))
    return any(location.is_relative_to(os.path.realpath(directory)) for location in locations)


def _own_paths(value: object, setting: schema.Path) -> Iterator[tuple[str, str, bool]]:
    """Yield the setting, the path, and whether a source may lie below it, for each path in ``value``."""
    if isinstance(value, tuple | list):
        for index, item in enumerate(value):
            yield from _own_paths(item, (*setting, index))
    elif isinstance(value, dict):
        for key, item in value.items():
            yield from _own_paths(item, (*setting, key))
    elif isinstance(value, msgspec.Struct) and not isinstance(value, ConfigSource):
        path_names = (*READ.get(type(value), ()), *MADE.get(type(value), ()))
        for name in value.__struct_fields__:
            item = getattr(value, name)
            if name not in path_names:
                yield from _own_paths(item, (*setting, name))
            elif item:
                # A component's directory is where imports start, like that of the configuration file.
                yield schema.dotted((*setting, name)), item, isinstance(value, Component)
