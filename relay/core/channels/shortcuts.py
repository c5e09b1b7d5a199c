"""Decides which shortcuts a channel's publications may take instead of the general path.

A shortcut is allowed only if it is listed here for every setting that the channel's rule changes from its default. A
new setting therefore takes the general path until somebody has checked the shortcuts against it.
"""

from __future__ import annotations

from enum import Flag, auto
from typing import Final

from msgspec import Struct

from relay.config import ChannelRule


class Shortcut(Flag):
    """The ways in which some steps are skipped, or are taken once for several publications."""

    NONE = 0
    RUN = auto()
    """Consecutive publications are handled together, if ``relay.core.run_policy`` finds nothing else against it."""
    APPEND_EVENT = auto()
    """``HistoryManager.try_fast_append``."""
    DECODE_PLAIN = auto()
    """``decode_plain_event``."""
    ALL = RUN | APPEND_EVENT | DECODE_PLAIN


SHORTCUTS_BY_SETTING: Final = {
    **dict.fromkeys(("presence", "presence_grace_s", "joined_left", "subscribe_for", "history"), Shortcut.ALL),
    **dict.fromkeys(("history.kind", "history.messages_max", "history.bytes_max", "history.age_s_max"), Shortcut.ALL),
    "echo": Shortcut.RUN | Shortcut.DECODE_PLAIN,
    "slow": Shortcut.APPEND_EVENT | Shortcut.DECODE_PLAIN,
    "history.ttl_s": Shortcut.RUN | Shortcut.DECODE_PLAIN,
}
"""The shortcuts that implement each setting, or that it does not affect."""


def allowed_shortcuts(rule: ChannelRule) -> Shortcut:
    """Return the shortcuts that give the same results as the general path. This is too slow to call per message."""
    changed = _changed_settings(rule, type(rule)(pattern=rule.pattern))
    if rule.history is not None:
        changed += [f"history.{name}" for name in _changed_settings(rule.history, type(rule.history)())]

    allowed = Shortcut.ALL
    for name in changed:
        allowed &= SHORTCUTS_BY_SETTING.get(name, Shortcut.NONE)
    return allowed


def _changed_settings(section: Struct, defaults: Struct) -> list[str]:
    return [name for name in section.__struct_fields__ if getattr(section, name) != getattr(defaults, name)]
