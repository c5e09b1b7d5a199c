"""Converts the roles and the event history of Crossbar's realms.

Crossbar compares characters and lets the longest rule decide, whereas relay's permissions list whole segments that are
allowed. Where the permissions cannot say exactly the same, they cover more, and the role's ``rules`` narrow them.
"""

from __future__ import annotations

from typing import Any, Final

import attrs
import msgspec

from relay.compat.crossbar.import_source import Section
from relay.config._procedures import UriRule
from relay.config.imports.source_file import Json
from relay.core.auth.uri_rules import WILDCARD, find_rule
from relay.core.permissions import OWN_NAME, OWN_ROOM
from relay.dialects.wamp.match_table import build_entry
from relay.dialects.wamp.session_procedures import GET_EVENTS
from relay.dialects.wamp.uris import ESCAPED, RESERVED_PREFIX
from relay.errors import RelayError
from relay.wire import names

ACTIONS: Final = ("call", "register", "publish", "subscribe")
DISCLOSED_ACTIONS: Final = {"caller": "call", "publisher": "publish"}
META_API: Final = "wamp.**"
TRUSTED: Final = "trusted"
ANONYMOUS: Final = "anonymous"
HISTORY_LIMIT: Final = 1000
ALLOW_ALL: Final = msgspec.convert({"uri": "", "match": "prefix", "allow": ACTIONS}, UriRule)


@attrs.define
class ImportedRole:
    """A role in one realm.

    Attributes:
        history: The patterns of the realm's topics that have a history.
        needs_rules: Whether the permissions alone would differ from the rules.
        is_assigned: Whether a configured credential has the role.
        has_component: Whether a component that runs inside the node has the role.
    """

    name: str
    realm: str
    rules: tuple[UriRule, ...] = ()
    authorizer: str = ""
    history: tuple[str, ...] = ()
    needs_rules: bool = False
    is_assigned: bool = False
    has_component: bool = False

    def permissions(self) -> dict[str, list[str]]:
        """Return the ``permissions`` for the credentials that have this role."""
        rules = (ALLOW_ALL,) if self.authorizer else self.rules
        permissions = {}
        for action in ACTIONS:
            patterns = [pattern for rule in rules if action in rule.allow for pattern in _patterns_for(rule, action)]
            if patterns:
                permissions[action] = list(dict.fromkeys(patterns))

        deciding_rule = find_rule(self.rules, GET_EVENTS)
        may_get_events = deciding_rule is not None and "call" in deciding_rule.allow
        permissions["history"] = list(self.history) if may_get_events else []
        return permissions

    def setting(self, with_permissions: bool) -> Json:
        """Return the entry for ``auth.procedures.roles``."""
        setting: Json = {"name": self.name, "realm": self.realm}
        if with_permissions or self.has_component:
            setting["permissions"] = self.permissions()
        if self.authorizer:
            setting["authorizer"] = self.authorizer
        elif self.needs_rules:
            rules = msgspec.to_builtins(self.rules or (UriRule(uri="", match="prefix"),))
            setting["rules"] = [{name: value for name, value in rule.items() if value != ()} for rule in rules]
        return setting


class Realms:
    """The realms of a router.

    Attributes:
        roles: The roles, by realm and name.
        channels: The ``channels`` setting for the event histories.
    """

    def __init__(self, sections: list[Section]) -> None:
        self.names: list[str] = []
        self.roles: dict[tuple[str, str], ImportedRole] = {}
        self.channels: list[Json] = []
        self._closed: set[str] = set()
        """The realms whose options cannot be converted, and whose roles may therefore do nothing."""
        for section in sections:
            self._add_realm(section)

    def find(self, realm: str, name: str) -> ImportedRole | None:
        """Return a role, or None if the realm lacks it. Every realm has the role ``trusted``."""
        if name == TRUSTED and realm in self.names:
            rule = msgspec.structs.replace(ALLOW_ALL, disclose=("call", "publish"))
            rules = () if realm in self._closed else (rule,)
            self.roles.setdefault((realm, name), ImportedRole(name, realm, rules, needs_rules=bool(rules)))
        return self.roles.get((realm, name))

    def add_implicit_roles(self) -> None:
        """Add the roles that an authenticator may assign in every realm. ``anonymous`` may do nothing by default."""
        for realm in self.names:
            self.find(realm, TRUSTED)
            self.roles.setdefault((realm, ANONYMOUS), ImportedRole(ANONYMOUS, realm))

    def with_role(self, name: str) -> list[ImportedRole]:
        """Return the roles of this name in all realms."""
        roles = [self.find(realm, name) for realm in self.names]
        return [role for role in roles if role is not None]

    def _add_realm(self, section: Section) -> None:
        realm = section.require("name")
        self.names.append(realm)
        history = self._convert_store(section.section("store"))

        options = section.section("options")
        has_meta_api = options.take("enable_meta_api", True)
        is_complete = options.finish("event_dispatching_chunk_size", "uri_check", "bridge_meta_api")
        if not has_meta_api:
            options.refuse("cannot be turned off; remove the patterns for wamp. instead", "enable_meta_api")

        if not (has_meta_api and is_complete):
            self._closed.add(realm)
        for role_section in section.items("roles"):
            role = _convert_role(role_section, realm, history)
            if realm in self._closed:
                role = ImportedRole(role.name, realm)
            self.roles[realm, role.name] = role
        section.finish("stats")

    def _convert_store(self, store: Section) -> tuple[str, ...]:
        """Add the rules for the realm's event history, and return their patterns."""
        default_limit = store.take("limit", HISTORY_LIMIT)
        if store.take("type", "memory") != "memory":
            store.note("histories are kept in memory; set their kind to durable to keep them on disk", "type")

        patterns = []
        for entry in store.items("event-history"):
            uri = entry.take("uri", "")
            match = entry.take("match", "exact")
            limit = entry.take("limit", default_limit)
            entry.finish()
            if match == "prefix" and uri and not uri.endswith("."):
                entry.refuse("a prefix must end with a dot, because relay keeps histories by whole segments")
                continue
            if match != "exact":
                entry.note("relay keeps a history for each topic; pass topic= to get_events")
            try:
                pattern = build_entry(uri, match, ESCAPED).name
            except RelayError as error:
                entry.refuse(str(error))
                continue
            patterns.append(pattern)
            self.channels.append({"pattern": pattern, "history": {"messages_max": limit, "age_s_max": 0}})
        store.finish("call-queue", "path", "maxsize", "readonly", "sync")
        return tuple(patterns)


def _convert_role(section: Section, realm: str, history: tuple[str, ...]) -> ImportedRole:
    """Convert a role. If any of its rules cannot be converted, it may do nothing."""
    name = section.require("name")
    authorizer = section.take("authorizer", "")
    converted = [_convert_rule(rule) for rule in section.items("permissions")]
    rules = tuple({rule.uri: rule for rule in converted if rule is not None}.values())
    # Crossbar reads this setting only if the role has nothing else that decides.
    if section.take("allow-by-default", False) and "permissions" not in section and not authorizer:
        rules = (ALLOW_ALL,)
    if authorizer and "permissions" in section:
        section.note("is left out, because Crossbar ignores it if the role has permissions", "authorizer")
        authorizer = ""
    if not section.finish() or None in converted:
        return ImportedRole(name, realm)

    if authorizer:
        section.note("of the request's headers, the authorizer receives neither Cookie nor Authorization", "authorizer")
        if history:
            section.refuse("is not asked about get_events, so the role reads no history; list topics in its `history`")
    return ImportedRole(name, realm, rules, authorizer, history, needs_rules=not _fits_patterns(rules))


def _convert_rule(section: Section) -> UriRule | None:
    uri = section.take("uri", "")
    match = section.take("match", "")
    if not match:
        uri, match = _read_stars(uri)

    allow = section.section("allow")
    disclose = section.section("disclose")
    values: dict[str, Any] = {
        "uri": uri,
        "match": match,
        "allow": [action for action in ACTIONS if allow.take(action, False)],
        "disclose": [action for name, action in DISCLOSED_ACTIONS.items() if disclose.take(name, False)],
    }
    section.take("cache", False)
    if not all([allow.finish(), disclose.finish(), section.finish()]):
        return None
    if (match == "wildcard") != (WILDCARD in uri):
        section.refuse("needs both `match: wildcard` and `..` in the URI, or neither")
        return None

    if OWN_NAME in uri or OWN_ROOM in uri:
        section.refuse(f"relay would read {OWN_NAME} and {OWN_ROOM} as placeholders; rename the URI")
        return None

    try:
        rule = msgspec.convert(values, UriRule)
        for pattern in _patterns_for(rule, "call"):
            names.check_pattern(pattern)
    except (msgspec.ValidationError, RelayError) as error:
        section.refuse(f"cannot be converted: {error}")
        return None
    return rule


def _read_stars(uri: str) -> tuple[str, str]:
    """Return the URI and match policy of a rule without ``match``, in which ``*`` stands for any text."""
    if "*" not in uri:
        return uri, "exact"
    if uri.count("*") == 1 and uri.endswith("*"):
        return uri[:-1], "prefix"
    return uri.replace("*", ""), "wildcard"


def _patterns_for(rule: UriRule, action: str) -> list[str]:
    """Return the narrowest patterns that cover all the URIs of a rule."""
    if rule.match == "wildcard":
        return [names.to_name(rule.uri, ".", {"": "*"})]
    if rule.match == "exact":
        # Such a rule matches nothing, but it still keeps shorter rules from applying.
        return [] if not rule.uri or rule.uri.endswith(".") else [names.to_name(rule.uri)]

    parent = rule.uri.rpartition(".")[0]
    if parent:
        return [f"{names.to_name(parent)}.**"]
    # The whole meta API needs a pattern that names it.
    covers_meta_api = action in ("call", "subscribe") and RESERVED_PREFIX.startswith(rule.uri)
    return ["**", META_API] if covers_meta_api else ["**"]


def _fits_patterns(rules: tuple[UriRule, ...]) -> bool:
    """Return whether the permissions allow exactly what the rules do, and nothing has to be disclosed."""
    for rule in rules:
        if rule.match == "wildcard" or set(rule.disclose) & set(rule.allow):
            return False
        if rule.match != "prefix" or not rule.allow:
            continue
        if rule.uri and not rule.uri.endswith("."):
            return False
        for other in rules:
            is_within = other is not rule and other.uri.startswith(rule.uri)
            if is_within and (other.match != "prefix" or not set(rule.allow) <= set(other.allow)):
                return False
    return True
