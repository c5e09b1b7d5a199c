"""Checks the channels that plugins guard with ``before_read``, and finds plugins that guard less than they seem to."""

from __future__ import annotations

import inspect
from collections.abc import Iterable, Iterator
from typing import Any

from relay.config import Config
from relay.core.permissions import OWN_NAME, OWN_ROOM
from relay.errors import ConfigError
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


def read_hook_warnings(config: Config, plugins: Iterable[Any]) -> Iterator[str]:
    """Yield a warning for each plugin that appears to keep a channel private, but does not."""
    for plugin in plugins:
        patterns = getattr(plugin, "read_names", None)
        is_list = isinstance(patterns, list | tuple | set | frozenset)
        if has_read_hook(plugin):
            for pattern in plugin.read_names:
                mistake = channel_pattern_mistake(config, pattern)
                if mistake:
                    yield f"the plugin {plugin.name}: read_names: `{pattern}` {mistake}"
        elif is_list and patterns:
            yield f"the plugin {plugin.name}: read_names guards nothing without the hook before_read; define that"
