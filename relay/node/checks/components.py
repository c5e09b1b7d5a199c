"""Checks the ``components`` section, without importing any component."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

from relay.config import Config
from relay.config.auth import Role
from relay.config.components import TRUSTED_ROLE, Component

_CLASSNAME: Final = re.compile(r"[A-Za-z_][\w.]*[:.][A-Za-z_]\w*")
_ALIASED_REALM: Final = "realm1"


def is_classname(text: str) -> bool:
    """Return whether ``text`` has the form ``module:Class`` or ``module.Class``."""
    return _CLASSNAME.fullmatch(text) is not None


def find_component_role(config: Config, component: Component) -> Role | None:
    """Return the entry of ``auth.procedures.roles`` that applies to ``component``, or None."""
    procedures = config.auth.procedures
    return None if procedures is None else procedures.find_role(component.role, component.realm)


def check_components(config: Config) -> Iterator[str]:
    """Check that each component names a class, and a role that exists in its realm."""
    for index, component in enumerate(config.components):
        if not is_classname(component.classname):
            yield f"components[{index}].classname: write {component.classname!r} as module:Class"
        needs_entry = component.role != TRUSTED_ROLE or component.role in config.auth.required_roles
        if needs_entry and find_component_role(config, component) is None:
            yield (
                f"components[{index}].role: the realm {component.realm} has no role {component.role!r}; "
                "add it to auth.procedures.roles"
            )


def component_warnings(config: Config) -> Iterator[str]:
    """Warn about a component that would not meet the clients who ask for the realm that it is in."""
    listeners = [listener for listener in config.listeners if "wamp" in listener.protocols]
    if not listeners or any(listener.wamp.realms or listener.realm == _ALIASED_REALM for listener in listeners):
        return
    for index, component in enumerate(config.components):
        if component.realm == _ALIASED_REALM:
            yield (
                f"components[{index}].realm: WAMP clients who ask for {_ALIASED_REALM} join the realm "
                f"{listeners[0].realm}; put the component there, or list {_ALIASED_REALM} in the listener's wamp.realms"
            )
