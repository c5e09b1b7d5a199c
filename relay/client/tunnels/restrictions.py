"""Finds the restrictions of an ``Exposure`` that keep nobody out, although their author must have meant them to.

Earlier releases accept such an entry, so it gets only a warning unless the client has the option ``strict_access``.
"""

from __future__ import annotations

import logging
from typing import Final

from relay.client.tunnels.options import Exposure, Omitted
from relay.errors import ConfigError

log = logging.getLogger("relay.client.restrictions")

_EMPTY_LISTS: Final = {
    "to": "`to` is empty, which makes the service public; list its users, or remove `to` if it is for everybody",
    "allow": "`allow` is empty, which admits every network; list the networks, or remove `allow` to admit all",
}
_PUBLIC_ONLY: Final = ("allow", "deny", "path")
"""The restrictions that the node applies. It has no part in admitting the users of a service with ``to``."""


def find_empty_restrictions(exposure: Exposure) -> list[str]:
    """Return a message for each list that was given, but restricts nothing because it is empty."""
    lists = {name: getattr(exposure, name) for name in _EMPTY_LISTS}
    return [_EMPTY_LISTS[name] for name, given in lists.items() if not given and not isinstance(given, Omitted)]


def find_unused_restrictions(exposure: Exposure) -> list[str]:
    """Return a message for each restriction that does not apply because the service is only for certain users."""
    unused = [name for name in _PUBLIC_ONLY if exposure.to and getattr(exposure, name)]
    return [f"`{name}` has no effect beside `to`, which alone decides who may connect; remove it" for name in unused]


def warn_or_refuse(exposure: Exposure, problems: list[str], is_strict: bool) -> None:
    """Log each of the problems, or raise ``ConfigError`` for the first one if ``is_strict``."""
    for problem in problems:
        if is_strict:
            raise ConfigError(f"the service at {exposure.target}: {problem}")
        log.warning("the service at %s: %s", exposure.target, problem)
