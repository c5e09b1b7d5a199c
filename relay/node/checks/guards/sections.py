"""Walks the sections of a configuration."""

from __future__ import annotations

from collections.abc import Iterator

from msgspec import Struct

from relay.config.auth import NOTHING
from relay.config.loader.schema import Path


def walk_sections(section: Struct, path: Path = ()) -> Iterator[tuple[Path, Struct]]:
    """Yield ``section`` and every section in it, each with its path."""
    if section is NOTHING:
        return  # The default needs no checks, and there may be many thousands of users.
    yield path, section
    for name in section.__struct_fields__:
        value = getattr(section, name)
        if not value:
            continue
        if isinstance(value, Struct):
            yield from walk_sections(value, (*path, name))
        elif isinstance(value, tuple):
            for index, item in enumerate(value):
                if isinstance(item, Struct):
                    yield from walk_sections(item, (*path, name, index))
