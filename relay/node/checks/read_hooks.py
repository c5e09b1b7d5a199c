"""Checks the channels that plugins guard with ``before_read``, and finds plugins that guard less than they seem to."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from typing import Any

from relay.config import Config
from relay.core.permissions import OWN_NAME, OWN_ROOM
from relay.errors import ConfigError
from relay.node.checks.common import FailsOpen
from relay.node.checks.guards.patterns import channel_pattern_mistake


def has_read_hook(plugin: Any) -> bool:
    """Return whether ``plugin`` guards channels."""
    return getattr(plugin, "before_read", None) is not None


def check_read_hook(plugin: Any) -> None:
    """Raise ``ConfigError`` if the hook could not be called, or its valid ``read_names`` would leave channels open."""
    try:
        inspect.signature(plugin.before_read).bind("session", "channel")
    except TypeError:
        raise ConfigError(f"the plugin {plugin.name}: write its hook as before_read(self, session, channel)") from None

    patterns = getattr(plugin, "read_names", None)
    if not patterns:
        raise ConfigError(
            f"the plugin {plugin.name}: before_read needs the channels that it guards; set an attribute such as "
            "read_names = ['room.staff'] in the class or in its __init__"
        )
    for pattern in patterns:
        label = f"the plugin {plugin.name}: read_names has the pattern {pattern!r}"
        if OWN_NAME in pattern or OWN_ROOM in pattern:
            raise ConfigError(f"{label}: placeholders work only in permissions; use * instead")
        if pattern.startswith("$"):
            raise ConfigError(f"{label}: such names belong to the server; restrict them with permissions")


def read_hook_problems(config: Config, plugins: Iterable[Any]) -> list[str]:
    """Return an error message for each plugin that is meant to keep a channel private, but certainly does not."""
    return [finding for finding in _findings(config, plugins) if isinstance(finding, FailsOpen)]


def read_hook_warnings(config: Config, plugins: Iterable[Any]) -> list[str]:
    """Return a warning for each pattern of a plugin that may not match the channels that it is meant to guard."""
    return [finding for finding in _findings(config, plugins) if not isinstance(finding, FailsOpen)]


def _findings(config: Config, plugins: Iterable[Any]) -> Iterator[str]:
    for plugin in plugins:
        label = f"the plugin {plugin.name}: read_names"
        patterns = getattr(plugin, "read_names", None)
        if has_read_hook(plugin):
            for pattern in plugin.read_names:
                mistake = channel_pattern_mistake(config, pattern)
                if mistake:
                    text = f"{label}: `{pattern}` {mistake}"
                    yield FailsOpen(text) if isinstance(mistake, FailsOpen) else text
        elif isinstance(patterns, list | tuple | set | frozenset) and patterns:
            yield FailsOpen(f"{label} guards nothing without the hook before_read; define that, or remove read_names")
