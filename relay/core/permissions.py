"""Permissions: the name patterns that a session may use for each action, compiled for one user.

    Permit (configuration, token, auth webhook)  +  user name  ──▶  Permissions  ──▶  allows(action, name)

A request may contain a literal name or a *pattern*. A literal name is allowed if a permission matches it. A pattern is
allowed only if a permission matches every name that the pattern matches. For example, subscribing to ``room.*``
requires the permission ``room.*``, ``room.**`` or ``**``. The permission ``room.1`` is not enough.

``{user}`` in a pattern expands to the session's user name. The user name always stays within one segment and never acts
as a wildcard. It is escaped in the same way as in every client protocol (``relay.wire.names``): ``%``, ``.`` and ``*``
become ``%25``, ``%2E`` and ``%2A``, and a ``$`` at the start of the pattern becomes ``%24``. Users named ``ann.admin``,
``**`` or ``$sys`` therefore gain no extra access. Patterns containing ``{user}`` allow nothing while the session has no
user.

``{room}`` expands to each room that the session is in (``relay.rooms``), for the actions in ``IN_ROOMS``, in ``deny``
and in ``as_subscriber``.

Some actions, such as a push, can be addressed to a user. For these, :meth:`Permissions.allows_user` matches the
patterns against the segments of the target's user name, without escaping it. The bare pattern ``{user}`` matches the
session's own user.

The server makes its decisions in ``relay.core.authorization``; ``Permissions.allows`` and the related methods are for
plugins and handlers.

The grammar is specified in ``docs/reference/protocol.md`` section 4.
"""

from __future__ import annotations

import functools
from typing import Final, Literal, get_args

from msgspec import UNSET, structs

from relay.config.auth import Permit
from relay.errors import Denied
from relay.wire.names import NAME_BYTES_MAX, is_pattern, to_segment

Action = Literal[
    "publish",
    "subscribe",
    "push",
    "call",
    "register",
    "broadcast",
    "presence",
    "bind",
    "consume",
    "manage",
    "direct",
    "expose",
    "enqueue",
    "history",
    "unmetered",
]
_ALL_ACTIONS: Final[tuple[Action, ...]] = get_args(Action)
_FALLBACKS: Final[dict[Action, Action]] = {"history": "subscribe"}
"""The actions that follow another action's list if they have none of their own."""
ACTIONS: Final[tuple[Action, ...]] = tuple(action for action in _ALL_ACTIONS if getattr(Permit(), action) is not UNSET)
"""The actions for which every ``Permit`` has a list."""

# Results cached per action. A session rarely uses more names than this; if it does, the cache is cleared.
VERDICTS_MAX: Final = 512
SHOWN_MAX: Final = 10
"""The maximum number of patterns listed in a permission error."""
# Compiled permissions and rules that do not contain {user} are shared between sessions.
SHARED_MAX: Final = 1024
OWN_NAME: Final = "{user}"
OWN_ROOM: Final = "{room}"
IN_ROOMS: Final = ("publish", "subscribe", "presence", "push", "call", "enqueue", "history")
"""The actions whose patterns may contain ``{room}``.

The other actions have effects that would continue after the session has left the room.
"""


def user_segment(user: str) -> str:
    """Escape ``user`` for use as a literal segment of a name. Different users give different segments.

    A leading ``$`` is not escaped, so the result must not be used as the first segment of a name.
    """
    return to_segment(user)


def own_pattern(pattern: str, user: str) -> str:
    """Replace ``{user}`` in ``pattern`` with the escaped user name."""
    expanded = pattern.replace(OWN_NAME, user_segment(user))
    if pattern.startswith(OWN_NAME) and expanded.startswith("$"):
        return f"%24{expanded[1:]}"
    return expanded


def covers(permission_pattern: str, wanted_pattern: str) -> bool:
    """Return whether ``permission_pattern`` matches every name that ``wanted_pattern`` matches.

    Both arguments must be valid patterns or literal names, with ``**`` only as the last segment.
    """
    return _covers(tuple(permission_pattern.split(".")), wanted_pattern.split("."))


def _covers(permission: tuple[str, ...], requested: list[str], literal: bool = False) -> bool:
    """Implement ``covers`` on segments. If ``literal`` is true, wildcards in ``requested`` are plain text."""
    last = len(requested) - 1
    for index, segment in enumerate(permission):
        if index > last:
            return False
        if segment == "**":
            return True
        requested_segment = requested[index]
        if requested_segment == "**" and not literal:
            return False  # only ``**`` covers an arbitrary number of segments
        if segment == "*":
            continue
        if segment != requested_segment:
            return False
    return len(permission) == len(requested)


def intersect(one: str, other: str) -> str:
    """Return the pattern for the names that both patterns match, or "" if there are none."""
    left = one.split(".")
    right = other.split(".")
    common: list[str] = []
    for index, (left_segment, right_segment) in enumerate(zip(left, right, strict=False)):
        if left_segment == "**":
            return ".".join(common + right[index:])
        if right_segment == "**":
            return ".".join(common + left[index:])
        if left_segment != right_segment and "*" not in (left_segment, right_segment):
            return ""
        common.append(right_segment if left_segment == "*" else left_segment)
    return ".".join(common) if len(left) == len(right) else ""


@functools.lru_cache(maxsize=SHARED_MAX)
def _literal_prefixes(patterns: tuple[str, ...]) -> tuple[str, ...]:
    """Return ``a.b.`` for each pattern like ``a.b.**``, which has no other wildcard and no placeholder."""
    prefixes = [pattern.removesuffix("**") for pattern in patterns if pattern.endswith(".**")]
    return tuple(prefix for prefix in prefixes if "*" not in prefix and OWN_NAME not in prefix)


class Rule:
    """The compiled permission patterns for one action.

    Attributes:
        all: Whether every name is allowed.
        none: Whether no name is allowed.
    """

    __slots__ = ("_own_user", "_patterns", "_prefixes", "_user_patterns", "_verdicts", "all", "none")

    def __init__(self, patterns: tuple[str, ...], user: str) -> None:
        self.all = "**" in patterns
        self._own_user = user if OWN_NAME in patterns else ""

        usable = []
        for pattern in patterns:
            if OWN_NAME not in pattern:
                usable.append(_segments(pattern))
            elif user:
                usable.append(tuple(own_pattern(pattern, user).split(".")))
        self._patterns = tuple(dict.fromkeys(usable))
        self._prefixes = _literal_prefixes(patterns)

        # A bare {user} must match only the session's user, not another user whose name equals the escaped form.
        self._user_patterns = self._patterns
        if self._own_user:
            escaped_user = own_pattern(OWN_NAME, user)
            if escaped_user not in patterns:
                self._user_patterns = tuple(segments for segments in self._patterns if segments != (escaped_user,))

        self.none = not self._patterns
        self._verdicts: dict[str, bool] = {}

    def allows(self, name: str) -> bool:
        """Return whether ``name`` is allowed. If it is a pattern, every name that it matches must be allowed."""
        if self.all:
            return True
        verdict = self._verdicts.get(name)
        if verdict is None:
            # Fast path: the usual pattern, such as ``room.**``, whose many names would only flush the cache.
            if name.startswith(self._prefixes):
                return True

            segments = name.split(".")
            verdict = False
            for pattern in self._patterns:  # This takes half as long as ``any`` with a generator.
                if _covers(pattern, segments):
                    verdict = True
                    break
            if len(self._verdicts) >= VERDICTS_MAX:
                self._verdicts.clear()
            if len(name) <= NAME_BYTES_MAX:
                self._verdicts[name] = verdict
        return verdict

    def narrow(self, wanted: tuple[str, ...]) -> tuple[str, ...]:
        """Restrict the patterns in ``wanted`` to the names that this rule allows.

        For example, a rule that allows ``room.1`` narrows ``room.*`` to ``room.1``. After narrowing, a pattern is left
        out if another pattern in the result covers it.
        """
        if all(map(self.allows, wanted)):
            return wanted

        allowed = [".".join(segments) for segments in self._patterns]
        narrowed = dict.fromkeys(intersect(permission, pattern) for pattern in wanted for permission in allowed)
        narrowed.pop("", None)
        with_wildcards = [pattern for pattern in narrowed if "*" in pattern]

        def is_redundant(pattern: str) -> bool:
            return any(other != pattern and covers(other, pattern) for other in with_wildcards)

        return tuple(pattern for pattern in narrowed if not is_redundant(pattern))

    def overlaps_denied(self, name: str) -> bool:
        """Return whether ``deny`` lists ``name``, or a part of it if it is a pattern."""
        return False

    def closes(self, name: str) -> bool:
        """Return whether ``deny`` or ``user_channels`` rules out ``name``, whatever the patterns allow."""
        return False

    def allows_filtered(self, name: str) -> bool:
        """Like ``allows``, but for a caller that skips the denied names within a pattern."""
        return self.allows(name)

    def narrow_filtered(self, wanted: tuple[str, ...]) -> tuple[str, ...]:
        """Like ``narrow``, but for a caller that skips the denied names within a pattern."""
        return self.narrow(wanted)

    def __str__(self) -> str:
        """List the allowed patterns, for use in error messages."""
        shown = [".".join(segments) for segments in self._patterns[:SHOWN_MAX]]
        if len(self._patterns) > SHOWN_MAX:
            shown.append("…")
        return ", ".join(shown) or "nothing"

    def allows_user(self, user: str) -> bool:
        """Return whether ``user`` is an allowed target. Not cached, because there may be very many users."""
        if self.all or (self._own_user and user == self._own_user):
            return True
        # Fast path: the usual permission to reach any user. This runs for every push.
        if ("*",) in self._user_patterns and "." not in user:
            return True
        segments = user.split(".")
        return any(_covers(pattern, segments, literal=True) for pattern in self._user_patterns)


class _RuleWithExceptions(Rule):
    """A rule that ``deny`` or ``user_channels`` modifies. A pattern that reaches into either is not allowed."""

    __slots__ = ("_denied", "_escaped_user", "_granted_user_channels", "_user_channels")

    def __init__(
        self,
        patterns: tuple[str, ...],
        user: str,
        denied: tuple[str, ...],
        user_channels: tuple[str, ...],
        rooms: tuple[str, ...],
    ) -> None:
        super().__init__(patterns, user)
        self.all = False
        self.none = self.none and not user_channels
        self._denied = tuple(own_pattern(pattern, user) for pattern in denied)
        # An expanded placeholder only restricts, so that no token gains a channel by it.
        self._granted_user_channels = user_channels
        self._user_channels = _with_expansions(user_channels, user, rooms)
        self._escaped_user = user_segment(user) if user else None

    def allows(self, name: str) -> bool:
        return not self.overlaps_denied(name) and self._allows_ignoring_deny(name)

    def overlaps_denied(self, name: str) -> bool:
        return any(intersect(pattern, name) for pattern in self._denied)

    def allows_filtered(self, name: str) -> bool:
        is_wholly_denied = any(covers(pattern, name) for pattern in self._denied)
        return not is_wholly_denied and self._allows_ignoring_deny(name)

    def closes(self, name: str) -> bool:
        return self.overlaps_denied(name) or (self._is_limited_to_users(name) and not self._lists_user(name))

    def _allows_ignoring_deny(self, name: str) -> bool:
        if self._user_channels and self._is_limited_to_users(name):
            if not self._lists_user(name):
                return False
            if any(covers(pattern, name) for pattern in self._granted_user_channels):
                return True
        return super().allows(name)

    def _is_limited_to_users(self, name: str) -> bool:
        """Return whether ``name`` is a user channel, or a pattern that may match one."""
        return ("#" in name or is_pattern(name)) and any(intersect(pattern, name) for pattern in self._user_channels)

    def _lists_user(self, name: str) -> bool:
        # A protocol that separates segments with colons has split a user name such as ``org:7``.
        listed_users = name.rpartition("#")[2].replace(".", ":").split(",")
        return self._escaped_user in listed_users and not is_pattern(name)

    def narrow(self, wanted: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(filter(self.allows, super().narrow(wanted)))

    def narrow_filtered(self, wanted: tuple[str, ...]) -> tuple[str, ...]:
        # A pattern that reaches into ``user_channels`` stays, although it will be refused. Leaving it out would
        # silently omit the channels in it that are allowed.
        parts = [part for part in super().narrow(wanted) if not any(covers(pattern, part) for pattern in self._denied)]
        return tuple(part for part in parts if is_pattern(part) or self._allows_ignoring_deny(part))

    def __str__(self) -> str:
        exceptions = list(self._denied[:SHOWN_MAX])
        if self._user_channels:
            user_channels = " or ".join(self._user_channels[:SHOWN_MAX])
            exceptions.append(f"other users' channels and any wildcard that overlaps {user_channels} (user_channels)")
        return f"{super().__str__()}, except {', '.join(exceptions)}"


def matches_user(patterns: tuple[str, ...], user: str) -> bool:
    """Return whether ``user`` matches a configured list of user patterns, such as the users of a quota."""
    return Rule(patterns, "").allows_user(user)


class Permissions:
    """A ``Permit`` compiled for one user. Sessions with the same permit may share an instance."""

    __slots__ = ("permit", "rooms", "rules", "user")

    def __init__(self, permit: Permit, user: str = "", rooms: tuple[str, ...] = ()) -> None:
        self.permit = permit
        self.user = user
        self.rooms = rooms

        shared_rules, personal_actions = _compile(permit)
        self.rules = shared_rules
        if personal_actions:
            self.rules = shared_rules | {action: self._build_rule(action) for action in personal_actions}

    def _build_rule(self, action: Action) -> Rule:
        denied, user_channels = _exceptions_of(self.permit, action)
        if denied or user_channels:
            # The placeholder stays, so that a request which cannot skip denied names is refused before a join too.
            denied += expand_rooms(_denied_in_rooms(self.permit, action), self.rooms)
            return _RuleWithExceptions(self.patterns(action), self.user, denied, user_channels, self.rooms)
        return Rule(self.patterns(action), self.user)

    def allows(self, action: Action, name: str) -> bool:
        """Return whether ``action`` is allowed on ``name``, which may be a pattern for subscribe and register."""
        rule = self.rules[action]
        return rule.all or rule.allows(name)

    def allows_user(self, action: Action, user: str) -> bool:
        """Return whether ``action`` (push, call, presence or bind) is allowed on ``user``."""
        return self.rules[action].allows_user(user)

    def narrow(self, action: Action, wanted: tuple[str, ...]) -> tuple[str, ...]:
        """Restrict the patterns in ``wanted`` to the names on which ``action`` is allowed. See ``Rule.narrow``."""
        return self.rules[action].narrow(wanted)

    def _narrow_subscription(self, wanted: tuple[str, ...]) -> tuple[str, ...]:
        """Like ``narrow``, but keep the patterns that overlap ``deny``, because the core filters their events."""
        return self.rules["subscribe"].narrow_filtered(wanted)

    def denied(self, action: Action, what: str) -> Denied:
        """Build a ``Denied`` error from the message ``what`` and the patterns allowed for ``action``."""
        return Denied(f"{what}; allowed: {self.rules[action]}")

    def rule(self, action: Action) -> Rule:
        """Return the rule for one action, so that frequent callers can skip the lookup."""
        return self.rules[action]

    def patterns(self, action: Action) -> tuple[str, ...]:
        """Return the patterns for ``action``, with ``{room}`` expanded and ``{user}`` left as it is."""
        rooms = self.rooms if action in IN_ROOMS else ()
        return expand_rooms(_patterns_of(self.permit, action), rooms)

    def bound_to(self, user: str) -> Permissions:
        """Return these permissions compiled for another user, as needed after ``bind``."""
        return permissions_for(self.permit, user)

    def in_rooms(self, rooms: tuple[str, ...]) -> Permissions:
        """Return these permissions with ``{room}`` expanded to ``rooms``, or ``self`` if that changes nothing."""
        if rooms == self.rooms:
            return self
        has_grant = any(OWN_ROOM in pattern for action in IN_ROOMS for pattern in _patterns_of(self.permit, action))
        if has_grant or denies_by_room(self.permit) or has_subscriber_rooms(self.permit):
            return Permissions(self.permit, self.user, rooms)
        return self


def has_subscriber_rooms(permit: Permit) -> bool:
    """Return whether a list of ``as_subscriber`` has ``{room}``."""
    if permit.as_subscriber is UNSET:
        return False
    return any(OWN_ROOM in pattern for patterns in structs.astuple(permit.as_subscriber) for pattern in patterns)


def denies_by_room(permit: Permit) -> bool:
    """Return whether entering a room can take a right away, because ``deny`` or ``user_channels`` has ``{room}``."""
    if any(OWN_ROOM in pattern for pattern in permit.user_channels or ()):
        return True
    return bool(_denied_in_rooms(permit, "publish") or _denied_in_rooms(permit, "subscribe"))


def _denied_in_rooms(permit: Permit, action: Action) -> tuple[str, ...]:
    denied, _ = _exceptions_of(permit, action)
    return tuple(pattern for pattern in denied if OWN_ROOM in pattern)


def _deciding_action(permit: Permit, action: Action) -> Action:
    return _FALLBACKS.get(action, action) if getattr(permit, action) is UNSET else action


def _patterns_of(permit: Permit, action: Action) -> tuple[str, ...]:
    patterns: tuple[str, ...] = getattr(permit, _deciding_action(permit, action)) or ()
    return patterns


def _exceptions_of(permit: Permit, action: Action) -> tuple[tuple[str, ...], tuple[str, ...]]:
    """Return the patterns of ``deny`` and of ``user_channels`` that apply to ``action``."""
    action = _deciding_action(permit, action)
    denied = getattr(permit.deny, action, ())
    if action == "subscribe" and permit.user_channels:
        return denied, permit.user_channels
    return denied, ()


def expand_rooms(patterns: tuple[str, ...], rooms: tuple[str, ...]) -> tuple[str, ...]:
    """Replace each pattern that has ``{room}`` with one for each of ``rooms``."""
    expanded: list[str] = []
    for pattern in patterns:
        if OWN_ROOM in pattern:
            expanded.extend(pattern.replace(OWN_ROOM, room) for room in rooms)
        else:
            expanded.append(pattern)
    return tuple(expanded)


def _with_expansions(patterns: tuple[str, ...], user: str, rooms: tuple[str, ...]) -> tuple[str, ...]:
    """Return ``patterns``, followed by the expansions of those that have a placeholder."""
    expansions = (own_pattern(pattern, user) for pattern in expand_rooms(patterns, rooms))
    return patterns + tuple(pattern for pattern in expansions if pattern not in patterns)


@functools.lru_cache(maxsize=SHARED_MAX)
def _segments(pattern: str) -> tuple[str, ...]:
    return tuple(pattern.split("."))


@functools.lru_cache(maxsize=SHARED_MAX)
def _shared_rule(patterns: tuple[str, ...]) -> Rule:
    return Rule(patterns, "")


@functools.lru_cache(maxsize=SHARED_MAX)
def _compile(permit: Permit) -> tuple[dict[str, Rule], tuple[Action, ...]]:
    """Compile the rules that all sessions with ``permit`` can share.

    Returns:
        The shared rules by action, and the remaining actions, which have placeholders or exceptions.
    """
    shared_rules: dict[str, Rule] = {}
    for action in _ALL_ACTIONS:
        patterns = _patterns_of(permit, action)
        has_placeholder = any(OWN_NAME in pattern or OWN_ROOM in pattern for pattern in patterns)
        if not has_placeholder and not any(_exceptions_of(permit, action)):
            shared_rules[action] = _shared_rule(patterns)
    return shared_rules, tuple(action for action in _ALL_ACTIONS if action not in shared_rules)


@functools.lru_cache(maxsize=SHARED_MAX)
def _shared_permissions(permit: Permit) -> Permissions:
    return Permissions(permit)


@functools.lru_cache(maxsize=SHARED_MAX)
def _depends_on_user(permit: Permit) -> bool:
    if permit.user_channels or permit.deny:
        return True
    return any(OWN_NAME in pattern for action in _ALL_ACTIONS for pattern in _patterns_of(permit, action))


def permissions_for(permit: Permit, user: str) -> Permissions:
    """Compile ``permit`` for ``user``. If it does not contain ``{user}``, all users share one instance."""
    return Permissions(permit, user) if _depends_on_user(permit) else _shared_permissions(permit)


@functools.lru_cache(maxsize=SHARED_MAX)
def backend_permissions(permit: Permit, user: str) -> Permissions:
    """Compile ``permit`` for a session that never has a budget, such as that of an API key.

    The exemption is added to the compiled rules only, so the permit still equals the configured one.
    """
    permissions = Permissions(permit, user)
    permissions.rules = permissions.rules | {"unmetered": _shared_rule(("**",))}
    return permissions
