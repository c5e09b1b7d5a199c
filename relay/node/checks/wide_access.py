"""Warns where a valid configuration grants more than it appears to."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from relay.config import Config
from relay.config.auth import EVERYTHING, Anonymous, Permit, Role
from relay.config.loader.schema import dotted
from relay.config.redis import RedisUsers
from relay.core.auth.anonymous import NAME as ANONYMOUS
from relay.core.auth.chain import anonymous_settings_for
from relay.core.auth.dynamic import authorizer_for
from relay.core.auth.grant import pattern_lists
from relay.core.permissions import intersect
from relay.node.checks.guards.sections import walk_sections

NAMED_MAX: Final = 3
"""The most entries that one warning names. A file may have thousands of users."""


def name_settings(settings: list[str]) -> str:
    """List the first few ``settings``, and count the rest."""
    named = ", ".join(settings[:NAMED_MAX])
    if len(settings) > NAMED_MAX:
        named += f" and {len(settings) - NAMED_MAX} more"
    return named


def unrestricted_credential_warnings(config: Config) -> Iterator[str]:
    """Yield one warning if any credentials have no ``permissions``, and nothing else restricts them."""
    settings = [dotted(path) for path, section in walk_sections(config) if _is_unrestricted(config, section)]
    if not settings:
        return
    named = name_settings(settings)
    yield (
        f"{named}: without `permissions`, a client that brings none of its own may read and publish on every channel, "
        'consume queues and register procedures; list what it needs, with "**" where that is every name'
    )


def push_beyond_call_warnings(config: Config) -> Iterator[str]:
    """Yield one warning if any permissions let a push run a procedure that they do not let a call run."""
    if config.auth.push_needs_call:
        return
    permits = [(path, section) for path, section in walk_sections(config) if isinstance(section, Permit)]
    settings = [dotted(path) for path, permit in permits if _pushes_beyond_calls(permit)]
    if settings:
        yield (
            f"{name_settings(settings)}: `push` covers names that `call` does not, and a push runs the procedure of "
            "its name, so these clients can run procedures that they may not call; set `push_needs_call: true` in the "
            "auth section, and list under `call` the procedures that they are meant to push to"
        )


def _pushes_beyond_calls(permit: Permit) -> bool:
    lists = dict(pattern_lists(permit))
    calls = lists.get("call", ())
    return not all(any(intersect(called, pushed) == pushed for called in calls) for pushed in lists.get("push", ()))


def plugin_beside_guests_warnings(config: Config, plugin: str) -> Iterator[str]:
    """Yield a warning if guests can bypass ``plugin``, which authenticates, and no setting has asked for that."""
    if ANONYMOUS in config.auth.order or not config.auth.anonymous.beside_plugins:
        return
    labels = [
        listener.label
        for listener in config.listeners
        if listener.anonymous is None and anonymous_settings_for(config, listener).enabled
    ]
    if labels:
        yield (
            f"the plugin {plugin} authenticates users, but a client that it does not refuse can still join as a guest "
            f"on listener {', '.join(labels)}. To refuse guests, set `enabled: false` in auth.anonymous. To keep them "
            "and silence this warning, add anonymous to auth.order"
        )


def _is_unrestricted(config: Config, section: Struct) -> bool:
    """Return whether ``section`` admits users with the default permissions, and no role check narrows them."""
    # Permissions that were written out are another object, even if they are equal to the default.
    if getattr(section, "permissions", None) is not EVERYTHING or isinstance(section, Anonymous):
        return False
    if isinstance(section, RedisUsers) and not section.auth_prefix:
        return False

    role = getattr(section, "authrole", "") or "user"
    if isinstance(section, Role):
        assert config.auth.procedures is not None
        if not config.auth.procedures.has_authenticator or not config.auth.procedures.allow_unrestricted:
            return False
        role = section.name
    realm = getattr(section, "realm", "") or "default"
    return authorizer_for(config.auth, role, realm) is None
