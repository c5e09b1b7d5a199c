"""Finds roles that nobody has, and role permissions that do not apply."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from msgspec import UNSET

from relay.config import Config
from relay.config.auth import NOTHING, Anonymous, CallOut, Jwt, ListenerAnonymous, Procedures
from relay.config.loader.schema import dotted
from relay.config.loader.suggestions import TYPO_SIMILARITY_MIN
from relay.core.auth.chain import anonymous_settings_for, credential_settings, external_credential_setting
from relay.node.checks.common import FailsOpen
from relay.node.checks.guards.sections import walk_sections
from relay.wire.spelling import closest_name


def role_findings(config: Config) -> Iterator[str]:
    """Yield a message for each role in ``auth.procedures`` that has no effect."""
    yield from _required_role_warnings(config)
    procedures = config.auth.procedures
    if procedures is not None:
        yield from _authorizer_findings(config, procedures)
        yield from _permission_warnings(config, procedures)
        yield from _own_check_warnings(config, procedures)


def unasked_authorizer_problems(config: Config, plugins: Sequence[object]) -> Iterator[str]:
    """Reject authorizers and rules if it is certain that they check no client, so that every client goes unchecked.

    While they check somebody, a role that nobody has only gets a warning, since its last user may have been removed.
    """
    procedures = config.auth.procedures
    if procedures is None or plugins or _application_assigns_roles(config, procedures):
        return
    checked_roles = {role.name for role in procedures.roles if role.authorizer or role.rules}
    checked_roles.update(procedures.authorized_roles)
    known_roles = _configured_roles(config, procedures)
    if checked_roles and known_roles and checked_roles.isdisjoint(known_roles):
        yield (
            f"auth.procedures: no authorizer or rule is ever asked, because nobody has a role that they check "
            f"({', '.join(sorted(checked_roles))}). Set `authrole` on the credentials that they must check, or name "
            f"the roles that those have ({', '.join(sorted(known_roles))})"
        )


def _required_role_warnings(config: Config) -> Iterator[str]:
    """Warn about the required roles that exist in no realm."""
    procedures = config.auth.procedures or Procedures()
    for name in config.auth.required_roles:
        if all(role.name != name for role in procedures.roles):
            yield (
                f"auth.required_roles: auth.procedures.roles has no entry for {name!r}, so everybody with that role "
                "is refused; add the entry, or remove the credentials that have the role"
            )


def _own_check_warnings(config: Config, procedures: Procedures) -> Iterator[str]:
    """Warn about the authorizers and rules of roles that nobody has."""
    if _application_assigns_roles(config, procedures):
        return
    known_roles = _configured_roles(config, procedures)
    for role in procedures.roles:
        if (role.authorizer or role.rules) and role.name not in known_roles:
            yield (
                f"auth.procedures.roles: no credential has the role {role.name!r}, so its authorizer or rules apply to "
                f"nobody; set `authrole: {role.name}` on the credentials that they must check"
            )


def _authorizer_findings(config: Config, procedures: Procedures) -> Iterator[str]:
    setting = "auth.procedures.authorized_roles"
    if not procedures.authorizer:
        if procedures.authorized_roles:
            yield FailsOpen(f"{setting}: has no effect without an authorizer; set auth.procedures.authorizer")
        return

    known_roles = _configured_roles(config, procedures)
    exception = ", unless a plugin assigns it" if config.handlers.plugins else ""
    unchecked_roles = known_roles.union(role.name for role in procedures.roles).difference(procedures.authorized_roles)
    for role in procedures.authorized_roles:
        if role in known_roles:
            continue
        # An application does not give the role `anonymous` to its users.
        may_be_assigned = role != "anonymous" and _application_assigns_roles(config, procedures)
        if not may_be_assigned:
            yield (
                f"{setting}: nobody has the role {role!r}{exception}, so the authorizer is never asked about it. "
                f"Set `authrole: {role}` on the credentials that it must check, or list the roles that they have "
                f"({', '.join(sorted(known_roles)) or 'none is configured'})"
            )
        elif similar := _find_similar_role(role, unchecked_roles):
            yield (
                f"{setting}: no configured credential has the role {role!r}, and the authorizer is not asked about "
                f"{similar!r}; did you mean that role?"
            )


def _find_similar_role(role: str, candidates: set[str]) -> str:
    """Return the candidate of which ``role`` may be a misspelling, or "" if there is none."""
    by_lower_case = {candidate.lower(): candidate for candidate in sorted(candidates)}
    closest = closest_name(role.lower(), by_lower_case, TYPO_SIMILARITY_MIN)
    return by_lower_case[closest] if closest else ""


def _application_assigns_roles(config: Config, procedures: Procedures) -> bool:
    """Return whether a login can bring a role that the configuration does not mention."""
    return (
        bool(procedures.has_authenticator and not procedures.roles)
        or any(issuer.authrole_claim for issuer in config.auth.jwt)
        or any(webhook.format == "relay" for webhook in config.auth.http)
    )


def _configured_roles(config: Config, procedures: Procedures) -> set[str]:
    """Return the roles that the configuration gives to clients."""
    roles = {role.name for role in procedures.roles} if procedures.has_authenticator else set()
    roles.update(component.role for component in config.components)
    has_redis_users = bool(external_credential_setting(config))
    for path, section in walk_sections(config):
        role = getattr(section, "authrole", None)
        if role is None or isinstance(section, Anonymous | ListenerAnonymous):
            continue
        if role:
            roles.add(role)
        elif path[0] == "auth" or (path[0] == "redis" and has_redis_users):
            roles.add("user")
        if isinstance(section, CallOut) or (isinstance(section, Jwt) and section.guest_permissions is not None):
            roles.add("anonymous")

    has_credentials = has_redis_users or bool(credential_settings(config.auth))
    for listener in (*config.listeners, *config.standby_listeners):
        anonymous = anonymous_settings_for(config, listener)
        if not anonymous.enabled:
            continue
        roles.add(anonymous.authrole or "anonymous")
        may_choose_name = not has_credentials if anonymous.names is None else anonymous.names
        if may_choose_name:
            roles.add(anonymous.authrole or "user")
    return roles


def _permission_warnings(config: Config, procedures: Procedures) -> Iterator[str]:
    """Warn about the permissions of roles, which apply only to logins by the authenticator procedure."""
    restricted = [role.name for role in procedures.roles if role.permissions is not UNSET]
    if not procedures.has_authenticator:
        component_roles = {component.role for component in config.components}
        for name in (name for name in restricted if name not in component_roles):
            yield (
                f"auth.procedures.roles: the permissions of {name!r} apply to nobody, because there is no "
                "authenticator procedure; set `permissions` on the credentials instead"
            )
        return

    for path, section in walk_sections(config):
        role = getattr(section, "authrole", "")
        if role in restricted and getattr(section, "permissions", None) is NOTHING:
            yield (
                f"{dotted(path)}: the permissions of the role {role!r} apply only to logins by the authenticator "
                "procedure; set its own `permissions`"
            )
