"""Finds the methods of plugins and rooms whose names narrowly miss that of a hook, so that relay never calls them.

A misspelt guard would admit everybody, so it is an error. A name that may be a helper's only gets a warning.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any, Final

from relay.errors import ConfigError
from relay.hooks import AWAITED, HOOKS
from relay.rooms import Room

CHECKED_HOOKS: Final = (*(hook for hook in HOOKS if hook != "tick"), "authenticate")
"""Short names such as ``tick`` and ``stop`` are left out, because they are one letter away from many ordinary words."""
CHECKED_ROOM_METHODS: Final = ("admit", "view")
"""Without these, a room admits everybody and shows its whole state."""
GUARDS: Final = (*AWAITED, "authenticate", *CHECKED_ROOM_METHODS)

_ORDINARY_NAME: Final = re.compile(
    r"_.*|accepts|accent|authenticate[ds]|sessions_.*|.*_messages|adit|admi[nx]|admits|vie[ds]?|views"
)


def check_hook_names(plugin: Any) -> list[str]:
    """Return warnings about the near misses of hooks that a plugin lacks. Raise ``ConfigError`` for a guard's."""
    attributes = dir(plugin)
    missing_hooks = [hook for hook in CHECKED_HOOKS if hook not in attributes]
    return list(_check_names(plugin, f"the plugin {plugin.name}", missing_hooks))


def check_room_method_names(room_class: type[Room]) -> list[str]:
    """Like ``check_hook_names``, for the guards that a room does not override."""
    missing_hooks = [name for name in CHECKED_ROOM_METHODS if getattr(room_class, name) is getattr(Room, name)]
    return list(_check_names(room_class, f"the room {room_class.__name__}", missing_hooks))


def _check_names(owner: Any, label: str, missing_hooks: list[str]) -> Iterator[str]:
    for attribute in dir(owner):
        if attribute in missing_hooks or _ORDINARY_NAME.fullmatch(attribute):
            continue
        for hook in missing_hooks:
            if _is_slip(attribute, hook) and inspect.isroutine(inspect.getattr_static(owner, attribute, None)):
                message = (
                    f"{label}: relay never calls {attribute!r}; did you mean the hook {hook!r}? "
                    "If not, begin its name with an underscore"
                )
                if hook in GUARDS and not _may_be_deliberate(attribute, hook):
                    raise ConfigError(message)
                yield message


def _may_be_deliberate(name: str, hook: str) -> bool:
    """Return whether a near miss follows a habit of naming, as ``Accept``, ``aauthenticate`` and ``view2`` do."""
    if hook in name.lower():
        return name != hook + hook[-1]
    if name.islower():
        return name.count("_") > hook.count("_")  # It consists of other words, such as ``v_new``.
    return name.lower() != hook.replace("_", "")  # ``beforeRead`` is the hook, but ``beforeReady`` need not be.


def _is_slip(name: str, hook: str) -> bool:
    """Return whether at most one letter is missing, extra, wrong or swapped, apart from case and underscores."""
    written = name.lower().replace("_", "")
    meant = hook.replace("_", "")
    while written and meant and written[0] == meant[0]:
        written, meant = written[1:], meant[1:]
    while written and meant and written[-1] == meant[-1]:
        written, meant = written[:-1], meant[:-1]

    is_swap = len(written) == 2 and written == meant[::-1]
    return is_swap or (len(written) <= 1 and len(meant) <= 1)
