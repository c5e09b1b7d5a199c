"""Finds a plugin's methods whose names narrowly miss that of a hook, so that relay would never call them."""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from typing import Any, Final

from relay.hooks import HOOKS

CHECKED_HOOKS: Final = (*(hook for hook in HOOKS if hook != "tick"), "authenticate")
"""Short names such as ``tick`` and ``stop`` are left out, because they are one letter away from many ordinary words."""

_ORDINARY_NAME: Final = re.compile(r"_.*|accepts|accent|authenticate[ds]|sessions_.*|.*_messages")


def misspelt_hook_warnings(plugin: Any) -> Iterator[str]:
    """Yield a warning for each method that is one slip away from a hook which the plugin lacks."""
    attributes = dir(plugin)
    missing_hooks = [hook for hook in CHECKED_HOOKS if hook not in attributes]
    for attribute in attributes:
        if _ORDINARY_NAME.fullmatch(attribute):
            continue
        for hook in missing_hooks:
            if _is_slip(attribute, hook) and inspect.isroutine(inspect.getattr_static(plugin, attribute, None)):
                yield (
                    f"the plugin {plugin.name}: relay never calls {attribute!r}; did you mean the hook {hook!r}? "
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
