"""Checks the ``auth`` section."""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import combinations
from typing import Any

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config, Listener
from relay.core.auth.chain import (
    AuthenticatorChain,
    allows_anonymous,
    anonymous_settings_for,
    credential_settings,
    external_credential_setting,
)
from relay.core.auth.grant import check_configured_patterns
from relay.core.http_hooks.endpoint import check_endpoint
from relay.dialects.registry import ADMIN, PROXY
from relay.errors import ConfigError
from relay.http.origin import matches_any_site
from relay.node.checks.common import errors_from
from relay.node.endpoints import parse_endpoint
from relay.node.hook_formats import hook_format


def check_anonymous(config: Config) -> Iterator[str]:
    """Reject anonymous access on addresses that other machines can reach, unless ``auth.allow_anonymous`` is set."""
    auth = config.auth
    if auth.allow_anonymous or not allows_anonymous(auth, not external_credential_setting(config)):
        return
    for index, listener in enumerate(config.listeners):
        try:
            parsed_address = parse_endpoint(listener.address)
        except ConfigError:
            continue  # check_listeners reports it
        if listener.anonymous is not None:
            continue  # its own section says who may connect
        if not parsed_address.is_local and may_admit_anonymous(listener):
            yield (
                f"listeners[{index}].address: other machines can reach {listener.address}, and anonymous sessions are "
                "allowed. Listen on 127.0.0.1, set auth.anonymous.enabled: false, or confirm it with "
                "auth.allow_anonymous: true, or for this listener alone with anonymous.access: public. If a plugin "
                "checks your logins, choose auth.anonymous.enabled: false, which keeps guests out even if the plugin "
                "is missing"
            )


def login_settings(config: Config) -> list[str]:
    """Return the names of the configured settings that authenticate users."""
    settings = [f"auth.{name}" for name in credential_settings(config.auth)]
    external = external_credential_setting(config)
    if external:
        settings.append(external)
    return settings


def may_admit_anonymous(listener: Listener) -> bool:
    """Return whether the settings for anonymous access apply to any of the listener's protocols."""
    if listener.transport == "stun":
        return False
    exempt_protocols = [PROXY]
    for integration in BUILTIN_INTEGRATIONS:
        exempt_protocols += integration.self_authenticating_protocols
    return len(listener.protocols) != 1 or listener.protocols[0] not in exempt_protocols


def check_authentication(config: Config) -> Iterator[str]:
    """Build the authenticators as the node would, to report bad keys and files before start-up."""
    unused: Any = object()  # the reactor, HTTP client and thread pool are not used until a client connects
    factories = [integration.authenticators for integration in BUILTIN_INTEGRATIONS]
    chain = partial(AuthenticatorChain, listeners=config.listeners, factories=factories, hook_format=hook_format)
    yield from errors_from("", chain, config.auth, unused, unused, unused, (), lambda: 0.0)
    yield from _check_http_hooks(config)
    yield from _check_procedures(config)
    yield from _check_listener_names(config)


def _check_procedures(config: Config) -> Iterator[str]:
    """Reject settings in which one authenticator or authorizer would hide another."""
    procedures = config.auth.procedures
    if procedures is None:
        return
    if procedures.authenticator and procedures.authenticators:
        yield "auth.procedures: set either authenticator or authenticators"
    if procedures.authorizer and not procedures.authorized_roles:
        yield (
            "auth.procedures.authorized_roles: is required with `authorizer`, which is asked only about these roles; "
            "list those that it must check, as in `authorized_roles: [anonymous, user]`"
        )
    for first, second in combinations(procedures.authenticators, 2):
        is_general = not (first.listeners and second.listeners)
        if first.method == second.method and (is_general or set(first.listeners) & set(second.listeners)):
            yield f"auth.procedures.authenticators: two entries decide about {first.method}; separate their listeners"

    general_roles = {role.name for role in procedures.roles if not role.realm}
    for role in procedures.roles:
        if role.realm and role.name in general_roles:
            yield f"auth.procedures.roles, {role.name!r}: is also given for all realms; name a realm in each entry"
        is_listed = procedures.authorizer and role.name in procedures.authorized_roles
        if sum(map(bool, (role.authorizer, role.rules, is_listed))) > 1:
            yield f"auth.procedures.roles, {role.name!r}: use only one of authorizer, rules and authorized_roles"
        for rule in role.rules:
            if (rule.match == "wildcard") != (".." in rule.uri):
                yield f"auth.procedures.roles, {role.name!r}: {rule.uri!r} needs both `match: wildcard` and `..`"


def _check_listener_names(config: Config) -> Iterator[str]:
    labels = [listener.label for listener in (*config.listeners, *config.standby_listeners)]
    authenticators = () if config.auth.procedures is None else config.auth.procedures.authenticators
    names_by_setting = {
        "auth.wamp": [name for user in config.auth.wamp for name in user.listeners],
        "auth.procedures.authenticators": [name for entry in authenticators for name in entry.listeners],
    }
    for setting, names in names_by_setting.items():
        for name in sorted(set(names).difference(labels)):
            yield f"{setting}: there is no listener {name!r}; use one of {', '.join(labels)}"


def _check_http_hooks(config: Config) -> Iterator[str]:
    for index, hook in enumerate(config.http_hooks):
        yield from errors_from("", check_endpoint, hook, f"http_hooks[{index}]")
        yield from errors_from("", check_configured_patterns, hook.names, f"http_hooks[{index}].names")
    if sum(hook.event == "refresh" for hook in config.http_hooks) > 1:
        yield "http_hooks: only one hook can have the event `refresh`"


def access_warnings(config: Config) -> Iterator[str]:
    """Warn about weak secrets, cookies that will not be forwarded, and listeners that nobody can use."""
    for issuer in config.auth.jwt:
        if issuer.allow_short_secret:
            yield (
                f"auth.jwt {issuer.name!r} allows a short secret, which can be guessed from any token. Change to one "
                "of at least 32 random bytes, and remove allow_short_secret"
            )

    forwards_headers = any(endpoint.headers or endpoint.cookies for endpoint in (*config.auth.http, *config.http_hooks))
    for index, listener in enumerate(config.listeners):
        if (forwards_headers or listener.wamp.cookie is not None) and any(
            map(matches_any_site, listener.websocket.origins)
        ):
            yield (
                f"listeners[{index}].websocket.origins allows every site, but cookies and headers are forwarded only "
                "for origins that it names; add your application's origin"
            )
        if _denies_every_address(listener):
            yield f"listeners[{index}]: nobody can use {listener.label}, because `deny` lists every address"
        elif _has_no_login(config, listener):
            yield (
                f"listeners[{index}]: no client can log in on {listener.label}, unless a plugin or an API key admits "
                "it. Add credentials to `auth`, or allow anonymous sessions"
            )


def _denies_every_address(listener: Listener) -> bool:
    if listener.address.startswith("unix:") or "0.0.0.0/0" not in listener.deny:
        return False
    return "::/0" in listener.deny or listener.address.startswith("tcp:")


def _has_no_login(config: Config, listener: Listener) -> bool:
    if set(listener.protocols) <= {"http", "grpc", ADMIN} or not may_admit_anonymous(listener):
        return False
    has_credentials = login_settings(config) or config.handlers.plugins
    return not has_credentials and not anonymous_settings_for(config, listener).enabled
