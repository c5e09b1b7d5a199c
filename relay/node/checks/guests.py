"""Checks that guests beside logins get only the permissions that the configuration gives them.

By default a guest may do everything, which suits only a node on which nobody logs in. This check covers the role and
realms that a listener gives to its guests. A guest who chooses others is checked at login, in ``CredentialSources``.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from relay.config import Config, Listener
from relay.core.auth.anonymous import NAME as ANONYMOUS
from relay.core.auth.chain import anonymous_settings_for, authenticating_plugins
from relay.core.auth.dynamic import decides_about_guests, has_authenticator_for, is_unrestricted
from relay.dialects.registry import ADMIN
from relay.node.checks.auth import login_settings, may_admit_anonymous


def check_guests(config: Config) -> Iterator[str]:
    """Reject unrestricted guests beside configured logins."""
    settings = login_settings(config)
    if settings:
        yield from _unrestricted_guest_problems(config, settings[0])


def check_guests_beside_plugins(config: Config, plugins: Iterable[Any]) -> Iterator[str]:
    """Reject unrestricted guests on a node whose only logins are those of plugins."""
    plugins = authenticating_plugins(plugins)
    if plugins and not login_settings(config):
        yield from _unrestricted_guest_problems(config, f"the plugin {plugins[0].name}", plugins)


def _unrestricted_guest_problems(config: Config, authenticator: str, plugins: Iterable[Any] = ()) -> Iterator[str]:
    inheriting_labels = []
    remedy = (
        f"would be allowed everything, although {authenticator} authenticates users, whose channels and queues they "
        'could use; list what guests need, as in `permissions: {subscribe: ["news.**"]}`'
    )
    for index, listener in enumerate(config.listeners):
        if not _has_unrestricted_guests(config, listener, plugins):
            continue
        if listener.anonymous is None:
            inheriting_labels.append(listener.label)
        else:
            yield f"listeners[{index}].anonymous.permissions: without them, the guests of {listener.label} {remedy}"
    if inheriting_labels:
        yield f"auth.anonymous.permissions: without them, the guests of {', '.join(inheriting_labels)} {remedy}"


def _has_unrestricted_guests(config: Config, listener: Listener, plugins: Iterable[Any]) -> bool:
    guests = anonymous_settings_for(config, listener, plugins)
    if not guests.enabled or not may_admit_anonymous(listener) or listener.protocols == (ADMIN,):
        return False
    if decides_about_guests(config.auth) and has_authenticator_for(config.auth.procedures, ANONYMOUS, listener.label):
        return False  # They get the permissions of the role that the procedure assigns.
    role = guests.authrole or ANONYMOUS
    realms = listener.wamp.realms or (listener.realm,)
    return any(is_unrestricted(config.auth, guests.permissions, role, realm) for realm in realms)
