"""Decides whether a client may do something.

    frame, will message or HTTP request ─▶ (identity, action, target) ─▶ authorize ─▶ the handler acts on that target

A target is a kind and a name, such as the queue ``jobs`` or the user ``ann``. To be sure that it acts on the target
that was checked, a handler determines the target once and passes it to ``authorize``. It must not use any other name
afterwards. Some requests contain two names, such as a message name and a procedure name. If either name could determine
what the receiver does, both names must be authorized.

    authorize, session_may    for a session
    require, is_allowed       for permissions without a session: a login in progress, an API key, an upload

The external authorizer (``relay.core.auth.dynamic``) can only restrict these decisions further. Handlers cannot wait
for its asynchronous reply, so it is consulted before the handler runs, about the targets that ``access_requests_of``
finds in the frame. If the target is in the message body, ``access_requests_of`` does not find it, and the handler must
call ``external_authorization.authorize_async``.

Reading a channel depends on more than one list of patterns, so ``relay.core.channel_access`` decides that, on top of
this module. No other module may evaluate ``Permissions``; ``test_architecture`` enforces this.
"""

from __future__ import annotations

from collections.abc import Awaitable
from typing import TYPE_CHECKING, Final, Literal, NamedTuple, Protocol

from msgspec import UNSET

from relay.core.permissions import OWN_NAME, Action, Permissions, Rule, covers, expand_rooms, own_pattern
from relay.errors import Denied
from relay.wire import kinds, names
from relay.wire.handshake import BindOptions, read
from relay.wire.job_tracking import HANDLE_REQUESTS

if TYPE_CHECKING:
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session
    from relay.wire.message import Message

TargetKind = Literal["channel", "procedure", "queue", "room", "tunnel", "message", "user", "session"]
"""The kinds of target. For a broadcast, the kind is ``message`` and the target is the name of the message."""
USER_KINDS: Final = frozenset(("user", "session"))
"""The kinds of target whose names are plain user names. A ``*`` in such a name is not a wildcard."""
CHANNEL_ACTIONS: Final = ("subscribe", "presence", "publish")
"""The actions that a subscription token can allow. A client presents such a token to subscribe to one channel."""
USER_CHANNEL_PREFIX: Final = "$user."
RESPONSE_CHANNEL_PREFIX: Final = "%24answer."
"""The prefix of MQTT's response topics. The next segment is a secret that belongs to one client."""


class AccessRequest(NamedTuple):
    """An action on a target."""

    action: Action
    kind: TargetKind
    name: str


class ExternalAuthorizer(Protocol):
    """A service outside the node that has to approve requests, in addition to the permissions."""

    def approve(
        self,
        session: Session,
        request: AccessRequest,
        prefix: str = "",
        identity: Identity | None = None,
        message: Message | None = None,
    ) -> Awaitable[None]:
        """Raise ``RelayError`` unless the request is approved.

        Args:
            prefix: Restricts a pattern to the names that start with it.
            identity: The identity to decide about, if the session does not have it yet.
            message: The request itself, if the authorizer is to be told its WAMP options.
        """

    def rules_digest(self, session: Session) -> str:
        """Return a text that changes with the ``rules`` of the session's role, or "" if it has none."""

    def refusal_by_rules(self, session: Session, request: AccessRequest, prefix: str = "") -> Denied | None:
        """Return the error with which the ``rules`` of the session's role refuse a request, or None."""


# --- decisions --------------------------------------------------------------------------------------------------------


def is_allowed(permissions: Permissions, action: Action, kind: TargetKind, name: str) -> bool:
    """Return whether ``permissions`` allow ``action`` on a target.

    If the target is a pattern, every name that it matches must be allowed.
    """
    rule = permissions.rules[action]
    if rule.all:
        return True
    return rule.allows_user(name) if kind in USER_KINDS else rule.allows(name)


def require(permissions: Permissions, action: Action, kind: TargetKind, name: str) -> None:
    """Raise ``Denied`` unless ``permissions`` allow ``action`` on a target."""
    if not is_allowed(permissions, action, kind, name):
        raise denial(permissions, action, kind, name)


def session_may(session: Session, action: Action, kind: TargetKind, name: str) -> bool:
    """Return whether ``session`` may perform ``action`` on a target now.

    This checks the identity's permissions first, and then any tokens that the session presented when it subscribed to
    channels. ``authorize`` checks only the identity's permissions, and calls this function if those do not allow a
    request. If you add another way to grant access to a single channel, check it here too, after the permissions.

    Do not use this function to authorize an action whose effect could last longer than the subscription token that
    allowed it. Call ``require`` with the identity's permissions instead.
    """
    if is_allowed(session.identity.permissions, action, kind, name):
        return True

    if kind != "channel":
        return False
    if name in session.subscriptions and subscriber_may(session, action, name):
        grants = session.grants
        return grants is None or name not in grants or not grants[name].is_pending
    return token_allows(session, action, name)


def authorize(session: Session, action: Action, kind: TargetKind, name: str) -> None:
    """Raise ``Denied`` unless ``session`` may perform ``action`` on a target."""
    rule = session.identity.permissions.rules[action]
    # Fast path: ``is_allowed``, inlined because this runs for every message and each extra call costs 60 ns.
    if rule.all or (rule.allows_user(name) if kind in USER_KINDS else rule.allows(name)):
        return
    if not session_may(session, action, kind, name):
        raise _denial(rule, action, kind, name)


def lacks_call(session: Session, name: str) -> bool:
    """Return whether a message from ``session`` must not run the procedure ``name``, because it may not call it."""
    return not is_allowed(session.identity.permissions, "call", "procedure", name)


def mark_lacks_call(message: Message) -> None:
    """Tell the receivers of an addressed push or call not to run a procedure for it.

    The node refuses such a message only for the registrations that it holds. A client may have more, such as a standby
    that waits for its name.
    """
    message.fields = {**(message.fields or {}), kinds.LACKS_CALL: True}


def authorize_push_to_procedure(session: Session, name: str) -> None:
    """Raise ``Denied`` unless ``session`` may run the procedure ``name`` with a push."""
    authorize(session, "push", "procedure", name)
    if lacks_call(session, name):
        raise _call_is_needed(name)


def _call_is_needed(name: str) -> Denied:
    return Denied(f"no permission `call` for procedure {name}, which a push to it needs too")


def is_fixed_channel(permissions: Permissions, user: str, channel: str) -> bool:
    """Return whether ``publish`` names ``channel`` without a wildcard, so that the client cannot have chosen it.

    ``{user}`` stands for ``user``, unless that is empty. ``{room}`` never matches, because clients can name rooms.
    """
    patterns = permissions.permit.publish
    if channel in patterns:
        return True
    return bool(user) and any(own_pattern(pattern, user) == channel for pattern in patterns if OWN_NAME in pattern)


def denial(permissions: Permissions, action: Action, kind: TargetKind, name: str) -> Denied:
    """Build the error for an action that ``permissions`` do not allow."""
    return _denial(permissions.rules[action], action, kind, name)


def _denial(rule: Rule, action: Action, kind: TargetKind, name: str) -> Denied:
    if rule.overlaps_denied(name):
        return Denied(f"no permission `{action}` for {kind} {name}; `deny` rules it out")
    message = f"no permission `{action}` for {kind} {name}; allowed: {rule}"
    if rule.none:
        message += f". List it under `{action}` in the `permissions` of the token, or of the login's settings"
    return Denied(message)


# --- subscriptions ----------------------------------------------------------------------------------------------------


def token_allows(session: Session, action: Action, channel: str) -> bool:
    """Return whether one of the session's subscription tokens allows ``action`` on ``channel``."""
    grants = session.grants
    if grants is None or action not in CHANNEL_ACTIONS:
        return False
    if action == "presence" and session.identity.permissions.permit.as_subscriber is not UNSET:
        return False  # ``as_subscriber`` replaces the presence that a token implies
    if channel in grants and is_allowed(grants[channel].permissions, action, "channel", channel):
        return True
    if not session.subscribed_patterns:
        return False
    return any(
        covers(pattern, channel) and is_allowed(grant.permissions, action, "channel", channel)
        for pattern, grant in grants.items()
    )


def subscriber_may(session: Session, action: str, channel: str) -> bool:
    """Return whether ``as_subscriber`` lists ``channel`` for ``action``, and ``deny`` does not."""
    permissions = session.identity.permissions
    if permissions.rules["subscribe"].overlaps_denied(channel) and names.is_pattern(channel):
        return False  # The session is not a subscriber of every channel that this pattern matches.
    if action == "publish" and permissions.rules["publish"].overlaps_denied(channel):
        return False

    listed = expand_rooms(getattr(permissions.permit.as_subscriber, action, ()), permissions.rooms)
    patterns = [pattern for pattern in listed if session.user or OWN_NAME not in pattern]
    return any(covers(own_pattern(pattern, session.user), channel) for pattern in patterns)


# --- messages addressed to a user or session --------------------------------------------------------------------------


class Delegation(NamedTuple):
    """A sender's permission patterns for one action. They are sent to another node along with the message.

    The receiver's node has to check the sender's permissions. Only that node knows which user a session ID belongs to,
    and which procedures the receiver has registered.
    """

    action: Action
    patterns: tuple[str, ...]
    user: str

    @classmethod
    def of(cls, session: Session, action: Action) -> Delegation:
        """Return the session's permission patterns for ``action``."""
        return cls(action, session.identity.permissions.patterns(action), session.identity.user)

    def require_session(self, session_id: str, receiver: Session | None) -> None:
        """Raise ``Denied`` unless the sender may address a session. ``receiver`` is None if it does not exist."""
        _require_session(Rule(self.patterns, self.user), self.action, session_id, receiver)

    def require_handlers(self, name: str, receivers: list[Session]) -> None:
        """Apply the check of ``authorize_handlers`` to a sender on another node."""
        if any(receiver.registrations for receiver in receivers):
            _require_handlers(Rule(self.patterns, self.user), self.action, name, receivers)


def authorize_session(session: Session, action: Action, session_id: str, receiver: Session | None) -> None:
    """Raise ``Denied`` unless ``session`` may address another session. ``receiver`` is None if it does not exist."""
    _require_session(session.identity.permissions.rules[action], action, session_id, receiver)


def authorize_handlers(session: Session, action: Action, name: str, receivers: list[Session]) -> None:
    """Raise ``Denied`` if a message called ``name`` would run a procedure that ``session`` may not use.

    A receiving client chooses its handler by the name of the message, even if the message was addressed to a user or
    session. Without this check, anyone who may send messages to a user could run all of that user's procedures.
    """
    _require_handlers(session.identity.permissions.rules[action], action, name, receivers)
    if action == "push" and lacks_call(session, name):
        refuse_providers(name, receivers)


def refuse_providers(name: str, receivers: list[Session]) -> None:
    """Raise ``Denied`` if a push whose sender may not call ``name`` would run that procedure in a receiver."""
    if any(_provides(receiver, name) for receiver in receivers):
        raise _call_is_needed(name)


def without_providers(name: str, receivers: list[Session]) -> list[Session]:
    """Return the receivers of a broadcast in which it would not run the procedure ``name``."""
    return [receiver for receiver in receivers if not _provides(receiver, name)]


def _require_session(rule: Rule, action: Action, session_id: str, receiver: Session | None) -> None:
    """Raise ``Denied`` unless the sender may address a session.

    The permissions are matched against the session's user name, or against its ID if it has no user. The error does not
    reveal the user name.
    """
    user = "" if receiver is None else receiver.user
    if not rule.allows_user(user or session_id):
        raise _denial(rule, action, "session", session_id)


def _require_handlers(rule: Rule, action: Action, name: str, receivers: list[Session]) -> None:
    for receiver in receivers:
        if receiver.registrations and not rule.allows(name) and _provides(receiver, name):
            raise _denial(rule, action, "procedure", name)


def _provides(session: Session, name: str) -> bool:
    if not session.registrations:
        return False
    if not session.registered_patterns:
        return name in session.registrations
    procedures = (registration.procedure for registration in session.registrations.values())
    return any(names.matches(procedure.name, name) and name.startswith(procedure.prefix) for procedure in procedures)


# --- questions about a whole action -----------------------------------------------------------------------------------


def allows_everything(permissions: Permissions, action: Action) -> bool:
    """Return whether ``action`` has the pattern ``**``, which allows every target except the privileged names."""
    return permissions.rules[action].all


def allows_anything(permissions: Permissions, action: Action) -> bool:
    """Return whether ``action`` is allowed on at least one target."""
    return not permissions.rules[action].none


def explicit_patterns(permissions: Permissions, action: Action, prefix: str = "") -> tuple[str, ...]:
    """Return the patterns for ``action`` that literally start with ``prefix``.

    Privileged names, such as ``$admin.…`` and ``wamp.session.kill``, are allowed only by these patterns. The pattern
    ``**`` never allows them.
    """
    return tuple(pattern for pattern in getattr(permissions.permit, action) if pattern.startswith(prefix))


def is_explicitly_allowed(permissions: Permissions, action: Action, name: str, prefix: str) -> bool:
    """Return whether one of the ``explicit_patterns`` for ``prefix`` matches ``name``."""
    return any(names.matches(pattern, name) for pattern in explicit_patterns(permissions, action, prefix))


# --- what a pattern reaches -------------------------------------------------------------------------------------------


def pattern_reaches(pattern: str, channel: str) -> bool:
    """Return whether a subscription to ``pattern`` receives the messages of a matching ``channel``.

    This is always true for ordinary channels. An MQTT response topic is private, and one segment of its name is a
    secret. A pattern receives that topic's messages only if the pattern spells out the secret instead of matching it
    with a wildcard.
    """
    if not channel.startswith(RESPONSE_CHANNEL_PREFIX):
        return True
    prefix_and_secret = channel.split(".", 2)[:2]
    return pattern.split(".", 2)[:2] == prefix_and_secret


# --- the targets of a frame -------------------------------------------------------------------------------------------

ACCESS_BY_FRAME_KIND: Final[dict[int, tuple[Action, TargetKind]]] = {
    kinds.PUBLISH: ("publish", "channel"),
    kinds.WILL: ("publish", "channel"),
    kinds.HISTORY: ("subscribe", "channel"),
    kinds.LAST_VALUES: ("subscribe", "channel"),
    kinds.REGISTER: ("register", "procedure"),
    kinds.CONSUME: ("consume", "queue"),
    kinds.QUEUE_KIND: ("manage", "queue"),
}
"""The frame kinds whose target is always the frame's name."""


def subscription_request(name: str) -> AccessRequest:
    """Return the action and target to authorize for a subscription to ``name``.

    ``name`` may also refer to a shared subscription or a user's status channel.
    """
    if name.startswith(names.GROUP_PREFIX):
        return AccessRequest("subscribe", "channel", names.group_parts(name)[1])
    if name.startswith(USER_CHANNEL_PREFIX):
        return AccessRequest("presence", "user", name.removeprefix(USER_CHANNEL_PREFIX))
    return AccessRequest("subscribe", "channel", name)


def access_requests_of(session: Session, message: Message) -> tuple[AccessRequest, ...]:
    """Return the actions and targets that the handler of this frame will authorize.

    The result is empty if the frame only uses or releases something that the session already has, as an ``unsubscribe``
    frame does.

    Raises:
        RelayError: If the frame is too malformed to have a target.
    """
    kind = message.kind
    name = message.name

    if kind == kinds.QUEUE_KIND and name == HANDLE_REQUESTS:
        return ()  # The handle is the right.
    if kind in ACCESS_BY_FRAME_KIND:
        action, target_kind = ACCESS_BY_FRAME_KIND[kind]
        return (AccessRequest(action, target_kind, name),) if name else ()
    if kind == kinds.SUBSCRIBE:
        return (subscription_request(name),)
    if kind == kinds.PRESENCE:
        user = message.get(kinds.USER)
        if user is not None:
            return (AccessRequest("presence", "user", user),)
        return (AccessRequest("presence", "channel", name),)
    if kind == kinds.BIND:
        options = read(message, BindOptions)
        binds_by_name = options.user and not options.token
        return (AccessRequest("bind", "user", options.user),) if binds_by_name else ()
    if kind == kinds.PUSH:
        return _push_or_call_requests("push", message)
    if kind == kinds.PULL and message.seq not in session.outgoing_calls:  # later chunks follow the first one
        return _push_or_call_requests("call", message)
    return ()


def _push_or_call_requests(action: Action, message: Message) -> tuple[AccessRequest, ...]:
    """Return the targets of a push or call.

    If several fields name a target, this function chooses the same field as the router does.
    """
    fields = message.fields or {}
    name_request = AccessRequest(action, "procedure", message.name)
    if message.name.startswith("$"):
        return (name_request,)

    if action == "push" and kinds.QUEUE in fields:
        return (AccessRequest(action, "queue", fields[kinds.QUEUE]),)
    if kinds.SESSION in fields:
        return (AccessRequest(action, "session", fields[kinds.SESSION]),)
    if kinds.USER in fields:
        return (AccessRequest(action, "user", fields[kinds.USER]),)
    if action == "push" and kinds.ALL in fields:
        return (AccessRequest("broadcast", "message", message.name),)

    procedure = fields.get(kinds.PROCEDURE, message.name)
    if procedure == message.name:
        return (name_request,)
    return (AccessRequest(action, "procedure", procedure), name_request)
