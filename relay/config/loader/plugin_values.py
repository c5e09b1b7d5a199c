"""Finds references to files and variables in ``plugin_settings``, and masks that section for display.

The loader does not import plugins, so it cannot know which of their settings are secret. It therefore accepts a
reference in place of any value, and never shows text. Whatever a reference yields is text.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import Any, Final

from relay.config.loader._secret_text import SecretText
from relay.config.loader.schema import Path, dotted
from relay.config.types import SecretRef
from relay.errors import ConfigError
from relay.util.redaction import MASK, is_secret_name

SECTION: Final = "plugin_settings"
# With aliases, a short YAML file can describe a huge or endless value.
DEPTH_MAX: Final = 32
VALUES_MAX: Final = 100_000

Entries = dict[str, dict[str, Any]]


def map_values(entries: Entries, convert: Callable[[Any, Path], object]) -> Entries:
    """Return a copy of ``entries`` in which each scalar or reference is replaced by ``convert(value, path)``.

    A reference is passed as a ``SecretRef``. Raises ``ConfigError`` if the section is too large.
    """
    numbers = count()

    # A plugin's whole entry is never a reference, so it may have a setting that is called ``file`` or ``env``.
    return {
        plugin: {name: _map_value(convert, numbers, value, (SECTION, plugin, name)) for name, value in entry.items()}
        for plugin, entry in entries.items()
    }


def _map_value(convert: Callable[[Any, Path], object], numbers: Iterator[int], value: Any, path: Path) -> object:
    if len(path) > DEPTH_MAX or next(numbers) > VALUES_MAX:
        raise ConfigError(f"{dotted(path[:3])}: at most {DEPTH_MAX} levels and {VALUES_MAX} values are allowed")
    if _is_reference(value):
        return convert(SecretRef(**value), path)
    if isinstance(value, dict):
        return {key: _map_value(convert, numbers, item, (*path, str(key))) for key, item in value.items()}
    if isinstance(value, list | tuple | set | frozenset):
        return [_map_value(convert, numbers, item, (*path, index)) for index, item in enumerate(value)]
    return convert(value, path)


def map_references(entries: Entries, convert: Callable[[SecretRef, Path], object]) -> Entries:
    """Return a copy of ``entries`` in which each reference is replaced by ``convert(reference, path)``."""
    return map_values(entries, lambda value, path: convert(value, path) if isinstance(value, SecretRef) else value)


def as_resolved(entries: Entries) -> Entries:
    """Mark all text as coming from references, for a copy of the section in which that distinction has been lost."""
    return map_values(entries, lambda value, _: SecretText(value) if isinstance(value, str) else value)


def masked_entries(entries: Entries) -> Entries:
    """Return ``entries`` for display. Only references, and literal numbers and booleans, remain visible."""

    def mask(value: object, path: Path) -> object:
        if isinstance(value, SecretRef) or value is None:
            return value
        if isinstance(value, int | float) and not is_secret_name(dotted(path[2:])):
            return value
        return "" if value == "" else MASK

    return map_values(entries, mask)


def _is_reference(value: object) -> bool:
    if not isinstance(value, dict) or not value:
        return False
    return all(key in ("env", "file") and isinstance(text, str) for key, text in value.items())
