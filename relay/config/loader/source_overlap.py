"""Finds the directories in ``config_sources`` that overlap the node's configuration or data.

Clients can read a source's documents, and may be able to write them. This check is part of loading, because the paths
of the configuration file and of the secrets' files are not known afterwards.
"""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Config
from relay.config.components import Component
from relay.config.config_sources import ConfigSource
from relay.config.loader import schema
from relay.config.loader.own_paths import CONFIGURATION_FILE, contains, path_settings


def source_overlaps(config: Config, file: str | None) -> Iterator[tuple[schema.Path, str]]:
    """Yield the setting and an error message for each source whose directory must not be mirrored."""
    if not config.config_sources:
        return
    # A component's directory is where imports start, like that of the configuration file, so a source may lie below it.
    own_paths = [
        (setting.name, setting.path, isinstance(setting.section, Component))
        for setting in path_settings(config)
        if not isinstance(setting.section, ConfigSource)
    ]
    if file:
        own_paths.append((CONFIGURATION_FILE, file, False))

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
