"""Warns about the channels of a room whose messages outlast it, and so reach the next room of the same name."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Config
from relay.config.auth import Permit
from relay.config.loader.schema import dotted
from relay.core.permissions import OWN_NAME, OWN_ROOM, intersect
from relay.node.checks.common import name_settings
from relay.node.checks.guards.sections import walk_sections


def inherited_channel_warnings(config: Config, room_pattern: str) -> Iterator[str]:
    """Yield a warning for each pattern with ``{room}`` that lets the members of these rooms read what is kept."""
    settings_by_pattern: dict[str, list[str]] = {}
    for path, section in walk_sections(config):
        if isinstance(section, Permit):
            for pattern in dict.fromkeys((*section.subscribe, *(section.history or ()))):
                if OWN_ROOM in pattern:
                    settings_by_pattern.setdefault(pattern, []).append(dotted(path))

    for pattern, settings in settings_by_pattern.items():
        rule = _find_keeping_rule(config, _channels_of(pattern, room_pattern))
        if rule:
            yield (
                f"{name_settings(settings)}: `{pattern}` grants a channel whose history or last value ({rule}) "
                f"outlasts its room, so the members of a new room {room_pattern} read what a finished one of the same "
                "name has left; never reuse a room's name or let clients choose it, or keep nothing on that channel"
            )


def _channels_of(pattern: str, room_pattern: str) -> str:
    """Return a pattern for the channels that the permission ``pattern`` grants to any user in any of these rooms."""
    segments = pattern.replace(OWN_ROOM, room_pattern).split(".")
    # A placeholder can be part of a segment, as in ``{room}-chat``.
    return ".".join("*" if OWN_NAME in each or ("*" in each and each != "**") else each for each in segments)


def _find_keeping_rule(config: Config, channels: str) -> str:
    """Return the setting of the first rule that keeps the messages of any of these channels, or "" if none does."""
    for index, rule in enumerate(config.channels):
        common = intersect(rule.pattern, channels)
        if common and (rule.history is not None or rule.retained):
            return f"channels[{index}]"
        if common == channels:
            break  # The first matching rule applies.
    return ""
