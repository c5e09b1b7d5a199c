"""Converts a Mosquitto ACL file to relay's permissions.

Mosquitto tries a client's own ``topic`` rules first and the ``pattern`` rules afterwards. Within each of these two
groups, it tries ``deny`` rules first. relay's ``deny`` overrides every permission. If a ``deny`` rule cannot be
converted to that, each later rule that overlaps it is dropped and reported instead.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final, NamedTuple

from relay.config.auth import Permit
from relay.config.imports.source_file import AccessNote, Json
from relay.core.authorization import is_allowed
from relay.core.permissions import OWN_NAME, OWN_ROOM, permissions_for
from relay.errors import BadName, ConfigError
from relay.wire.names import check_pattern, to_name

Permissions = dict[str, list[str]]
"""Maps each action, such as ``publish``, to the channel patterns on which it is allowed.

The key ``DENY`` holds the exceptions from all actions.
"""

DENY: Final = "deny"
ACTIONS: Final = {"read": ("subscribe",), "write": ("publish",), "readwrite": ("publish", "subscribe")}
STATISTICS: Final = ["$SYS", "$SYS.**"]
UNRESTRICTED: Final[Permissions] = {"publish": ["**"], "subscribe": ["**", *STATISTICS]}


class Rule(NamedTuple):
    """A ``topic`` or ``pattern`` line. ``place`` is its file and line number."""

    place: str
    access: str
    topic: str


class Acl:
    """A parsed ACL file.

    ``lines`` holds the location and text of each line. A message is appended to ``notes`` for each rule that cannot be
    converted.
    """

    def __init__(self, lines: list[tuple[str, str]], notes: list[str]) -> None:
        self._notes = notes
        self._by_user: dict[str | None, list[Rule]] = {}
        self._patterns: list[Rule] = []
        user = None
        for location, line in lines:
            match = re.fullmatch(r"user +(.+)|(topic|pattern) \s*(?:(read|write|readwrite|deny) +(.+)|(\S+))", line)
            if match is None:
                raise ConfigError(
                    f"{location}: expected `user NAME`, or `topic` or `pattern` with an access and a topic"
                )

            user_name, kind, access, topic, bare_topic = match.groups()
            if user_name:
                user = user_name.strip()
            else:
                rules = self._patterns if kind == "pattern" else self._by_user.setdefault(user, [])
                rules.append(Rule(location, access or "readwrite", (topic or bare_topic).strip()))

    def depends_on_users(self) -> bool:
        """Return whether any rule names a user, or contains the user's name."""
        has_user_rules = any(user is not None for user in self._by_user)
        return has_user_rules or any("%u" in rule.topic for rule in self._patterns)

    def permissions(self, user: str | None, id_is_user: bool) -> Permissions:
        """Return the permissions of ``user``, or those of anonymous clients if ``user`` is None.

        ``id_is_user`` is Mosquitto's ``use_username_as_clientid``.
        """
        granted: Permissions = {"publish": [], "subscribe": [], DENY: []}
        unconverted_denials: list[Rule] = []
        earlier_grants: list[Rule] = []
        for group in (self._by_user.get(user, []), list(self._expand_patterns(user, id_is_user))):
            grants = [rule for rule in group if rule.access != DENY]
            for denial in (rule for rule in group if rule.access == DENY):
                is_overridden = any(_overlap(denial.topic, rule.topic) for rule in earlier_grants)
                patterns = [] if is_overridden else self._patterns_for(denial, DENY)
                granted[DENY] += patterns
                if not patterns:
                    unconverted_denials.append(denial)

            for rule in grants:
                self._grant(granted, rule, unconverted_denials)
            earlier_grants += grants

        if granted[DENY]:
            self._notes.append("deny: a shared subscription ($share) is rejected if it matches a denied topic")
        return granted

    def _grant(self, granted: Permissions, rule: Rule, unconverted_denials: list[Rule]) -> None:
        for denial in unconverted_denials:
            if _overlap(denial.topic, rule.topic):
                self._drop(rule, f"relay cannot except the topics denied at {denial.place}; list the others")
                return
        for action in ACTIONS[rule.access]:
            granted[action] += self._patterns_for(rule, action)

    def _expand_patterns(self, user: str | None, id_is_user: bool) -> Iterator[Rule]:
        """Yield the ``pattern`` rules with the user's name filled in."""
        if re.search("[+#]", user or ""):
            return  # Mosquitto does not apply patterns to such names
        for rule in self._patterns:
            topic = rule.topic.replace("%c", "%u") if id_is_user else rule.topic
            if "%u" in topic and user is None:
                continue
            if "%c" in topic:
                if rule.access != DENY:
                    self._drop(rule, "permissions cannot depend on the client id; use %u if it equals the user name")
                    continue
                self._notes.append(AccessNote(f"{rule.place}: these topics are denied for every client id"))
                topic = re.sub(r"[^/]*%c.*", "#", topic)  # a client id can be anything, and can contain slashes
            yield rule._replace(topic=topic.replace("%u", user or ""))

    def _patterns_for(self, rule: Rule, action: str) -> list[str]:
        topic = rule.topic
        if topic in ("$SYS/#", "$SYS/broker/#"):
            return STATISTICS if action == "subscribe" else []
        if topic.startswith("$"):
            self._drop(rule, "of the topics that start with $, relay has only $SYS/#, which is granted as a whole")
            return []
        if OWN_NAME in topic or OWN_ROOM in topic:
            self._drop(rule, "relay would read the braces as a placeholder")
            return []

        parent = topic.removesuffix("/#")
        patterns = [
            to_name(pattern, "/", {"+": "*", "#": "**"}) for pattern in dict.fromkeys([topic, parent]) if pattern
        ]
        try:
            for pattern in patterns:
                check_pattern(pattern)
        except BadName as error:
            self._drop(rule, str(error))
            return []
        return patterns

    def _drop(self, rule: Rule, reason: str) -> None:
        self._notes.append(AccessNote(f"{rule.place}: this rule is not granted: {reason}"))


def intersect_permissions(permissions: list[Permissions]) -> Json:
    """Return the intersection of ``permissions``: for each action, the patterns that all of them allow."""
    shared: Json = {}
    for action in UNRESTRICTED:
        lists = [granted[action] for granted in permissions]
        candidates = dict.fromkeys(pattern for granted in lists for pattern in granted)
        shared[action] = [
            candidate for candidate in candidates if all(_allows(granted, candidate) for granted in lists)
        ]

    denied = list(dict.fromkeys(pattern for granted in permissions for pattern in granted.get(DENY, ())))
    if denied:
        shared[DENY] = {"publish": denied, "subscribe": denied}
    return shared


def _allows(patterns: list[str], access: str) -> bool:
    if access in patterns or access in STATISTICS:  # no wildcard includes $SYS
        return access in patterns
    return is_allowed(permissions_for(Permit(subscribe=tuple(patterns)), ""), "subscribe", "channel", access)


def _overlap(one: str, other: str) -> bool:
    """Return whether some topic matches both MQTT filters."""
    if one.startswith("$") != other.startswith("$"):
        return False
    first = one.split("/")
    second = other.split("/")
    for left, right in zip(first, second, strict=False):
        if "#" in (left, right):
            return True
        if left != right and "+" not in (left, right):
            return False
    shorter, longer = sorted((first, second), key=len)
    return longer[len(shorter) :] in ([], ["#"])
