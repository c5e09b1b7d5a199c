"""Finds the methods of plugins and rooms whose names narrowly miss that of a hook, so that relay never calls them."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any, Final

from relay.hooks import HOOKS
from relay.rooms import Room

CHECKED_HOOKS: Final = (*(hook for hook in HOOKS if hook != "tick"), "authenticate")
"""Short names such as ``tick`` and ``stop`` are left out, because they are one letter away from many ordinary words."""
CHECKED_ROOM_METHODS: Final = ("admit", "view")
"""Without these, a room admits everybody and shows its whole state."""

_ORDINARY_NAME: Final = re.compile(r"_.*|accepts|accent|authenticate[ds]|sessions_.*|.*_messages|admin|admits|views")


def misspelt_hook_warnings(plugin: Any) -> Iterator[str]:
    """Yield a warning for each method that is one slip away from a hook which the plugin lacks."""
    attributes = dir(plugin)
    missing_hooks = [hook for hook in CHECKED_HOOKS if hook not in attributes]
    return _slip_warnings(plugin, f"the plugin {plugin.name}", missing_hooks)


def misspelt_room_method_warnings(room_class: type[Room]) -> Iterator[str]:
    """Yield a warning for each method that is one slip away from a guard which the room does not override."""
    missing_hooks = [name for name in CHECKED_ROOM_METHODS if getattr(room_class, name) is getattr(Room, name)]
    return _slip_warnings(room_class, f"the room {room_class.__name__}", missing_hooks)


def _slip_warnings(owner: Any, label: str, missing_hooks: list[str]) -> Iterator[str]:
    for attribute in dir(owner):
        if attribute in missing_hooks or _ORDINARY_NAME.fullmatch(attribute):
            continue
        for hook in missing_hooks:
            if _is_slip(attribute, hook) and inspect.isroutine(inspect.getattr_static(owner, attribute, None)):
                yield (
                    f"{label}: relay never calls {attribute!r}; did you mean the hook {hook!r}? "
                    "If not, begin its name with an underscore"
                )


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
