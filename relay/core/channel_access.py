"""Decides what a session may learn about a channel: its messages, history, last value and members.

    subscribing, and every later recheck ─▶ check_subscription(session, name, grant)
    history, presence, last values       ─▶ authorize_read
    each event that matches a pattern    ─▶ is_excluded
    WAMP's meta API                      ─▶ may_see_members

Three things restrict access, in this order. A channel can be *closed* to a login by ``deny`` or ``user_channels``. The
permissions must list the action. Finally, the application may have to approve, in an HTTP subscribe hook or a plugin's
``before_read``. This module says when that is needed, and ``relay.core.read_approvals`` asks.

A subscription that rests on anything but the login has a ``SubscriptionGrant`` that says why it was admitted. The
check that admits a subscription is the same one that decides whether it may continue.

The lists ``presence`` and ``join_leave`` of ``as_subscriber`` let a pattern watch its channels' members only if they
cover the whole pattern, and it matches no channel in ``deny.subscribe``.
"""

from __future__ import annotations

from enum import StrEnum
from typing import TYPE_CHECKING, Final, Literal

import attrs
from msgspec import UNSET

from relay.config.auth import Permit
from relay.core.authorization import (
    denial,
    is_allowed,
    pattern_reaches,
    require,
    session_may,
    subscriber_may,
    subscription_request,
    token_allows,
)
from relay.core.permissions import Permissions, covers, intersect
from relay.errors import Denied
from relay.wire import names
from relay.wire._http_hooks import DeniedByHook

if TYPE_CHECKING:
    from relay.config._http_hooks import HttpHook
    from relay.core.identity import Identity
    from relay.core.sessions.session import Session

ReadAction = Literal["subscribe", "history", "presence"]
"""The ways to read a channel. ``subscribe`` includes its last value."""
NO_PERMISSIONS: Final = Permissions(Permit())


class Reason(StrEnum):
    """Why a subscription was admitted. The values are stored with sessions."""

    TOKEN = "token"
    HOOK = "hook"
    SERVER = "server"
    """A plugin or an operator. The subscriptions that the configuration makes are looked up there instead."""
    MEMBERSHIP = "membership"
    """A membership of the user. ``SessionRights`` checks it again when the client of a stored session returns."""
    PENDING = "pending"
    """It was restored without an approval. The hook must be asked before the client receives anything."""


@attrs.frozen
class SubscriptionGrant:
    """The reason for a subscription that the session's login alone does not admit.

    Attributes:
        user: The user who was admitted.
        expires_at: When the subscription ends, in Unix seconds.
        token: The identity in the subscription token, if that is the reason.
        permissions: What the token allows while the subscription lasts. No other reason adds permissions.
        ends_with_user: Whether the server admitted ``user``, instead of the session whatever its user.
    """

    reason: Reason
    user: str
    expires_at: float | None = None
    token: Identity | None = None
    permissions: Permissions = NO_PERMISSIONS
    ends_with_user: bool = False

    @classmethod
    def of(cls, token: Identity, name: str) -> SubscriptionGrant:
        """Build the grant for a subscription to ``name``. The caller has checked that the token is for this channel."""
        permissions = token.permissions
        if token.channel:
            # The issuer's default permissions are meant for logins, so only the token's own can allow publishing.
            may_publish = token.own_permissions and is_allowed(token.permissions, "publish", "channel", name)
            permit = Permit(subscribe=(name,), presence=(name,), publish=(name,) if may_publish else ())
            permissions = Permissions(permit, token.user)
        return cls(Reason.TOKEN, token.user, token.expires_at, token, permissions)

    @classmethod
    def approved(cls, session: Session, expires_in_s: float | None) -> SubscriptionGrant:
        """Build the grant for a subscription that a hook has just approved."""
        expires_at = None if expires_in_s is None else session.hub.unix_time() + expires_in_s
        return cls(Reason.HOOK, session.user, expires_at)

    @property
    def is_pending(self) -> bool:
        """Whether the hook has yet to be asked."""
        return self.reason is Reason.PENDING

    def lifetime(self, now: float) -> dict[str, object]:
        """Return the fields to add to the subscribe reply, which tell the client when to renew the subscription."""
        return {} if self.expires_at is None else {"expires_in_ms": max(0, int((self.expires_at - now) * 1000))}


def grant_of(session: Session, name: str) -> SubscriptionGrant | None:
    """Return the grant of one of the session's subscriptions, or None if it has none."""
    return None if session.grants is None else session.grants.get(name)


# --- subscriptions ----------------------------------------------------------------------------------------------------


def check_subscription(session: Session, name: str, grant: SubscriptionGrant | None) -> None:
    """Raise ``Denied`` unless the session may have a subscription to ``name`` for the reason in ``grant``."""
    identity = session.identity
    if grant is not None and grant.token is not None:
        if grant.user not in ("", session.user):
            raise Denied("the subscription token is for the previous user")
        require(grant.permissions, *subscription_request(name))
        return

    if grant is not None and grant.ends_with_user and grant.user != session.user:
        raise Denied("the subscription was made for the previous user")

    is_by_server = grant is not None and grant.reason in (Reason.SERVER, Reason.MEMBERSHIP)
    if not is_by_server and not login_allows(identity, name):
        raise denial(identity.permissions, *subscription_request(name))

    is_approved = grant is not None and grant.user == session.user and (is_by_server or _is_one_channel(name))
    if not is_approved and needs_approval(session, identity, name):
        guard = guard_of(session, name)
        raise DeniedByHook(f"{name} needs the application's approval ({guard}); subscribe to each channel again")


def is_admitted(session: Session, name: str, grant: SubscriptionGrant | None) -> bool:
    """Return whether ``check_subscription`` passes."""
    try:
        check_subscription(session, name, grant)
    except Denied:
        return False
    return True


def login_allows(identity: Identity, name: str) -> bool:
    """Return whether a login allows a subscription to ``name``, leaving hooks aside."""
    if name.startswith("$"):  # Shared subscriptions cannot skip the channels in ``deny``.
        return is_allowed(identity.permissions, *subscription_request(name))
    return name in identity.granted_channels or identity.permissions.rules["subscribe"].allows_filtered(name)


def may_list_members(session: Session, name: str, grant: SubscriptionGrant | None) -> bool:
    """Return whether an admitted subscription may see the channel's members."""
    permissions = session.identity.permissions
    if grant is not None and grant.token is not None and permissions.permit.as_subscriber is UNSET:
        permissions = grant.permissions
    return is_allowed(permissions, "presence", "channel", name) or subscriber_may(session, "presence", name)


def may_watch_members(session: Session, name: str, grant: SubscriptionGrant | None) -> bool:
    """Return whether an admitted subscription may receive join and leave events."""
    return may_list_members(session, name, grant) or subscriber_may(session, "join_leave", name)


def may_recover(session: Session, channel: str) -> bool:
    """Return whether an admitted subscription may have the channel's history replayed."""
    permissions = session.identity.permissions
    if permissions.permit.history is UNSET or is_allowed(permissions, "history", "channel", channel):
        return True
    return subscriber_may(session, "history", channel) or subscriber_may(session, "recover", channel)


# --- hooks ------------------------------------------------------------------------------------------------------------


def guard_of(session: Session, name: str) -> str:
    """Return the kind of hook that covers any channel of a subscription to ``name``, for errors, or "" if none does."""
    hub = session.hub
    if not (hub.config.http_hooks or hub.hooks.read_patterns) or session.is_in_process:
        return ""
    _, kind, channel = subscription_request(name)
    if kind != "channel" or channel.startswith("$"):
        return ""
    if _subscribe_hook_for(session, channel) is not None:
        return "http_hooks"
    return "before_read" if _plugin_decides(session, channel) else ""


def http_hook_decides(session: Session, action: ReadAction, channel: str) -> bool:
    """Return whether an HTTP hook is among those who decide about a request that needs an approval."""
    hook = _subscribe_hook_for(session, channel)
    return hook is not None and (hook.check_reads or action == "subscribe" or names.is_pattern(channel))


def _plugin_decides(session: Session, channel: str) -> bool:
    return any(intersect(pattern, channel) for pattern in session.hub.hooks.read_patterns)


def _subscribe_hook_for(session: Session, channel: str) -> HttpHook | None:
    """Return the first subscribe hook that covers ``channel``, or a part of it if it is a pattern."""
    for hook in session.hub.config.http_hooks:
        if hook.event == "subscribe" and any(intersect(pattern, channel) for pattern in hook.names):
            return hook
    return None


def needs_approval(session: Session, identity: Identity, name: str) -> bool:
    """Return whether a hook must approve a subscription to ``name``, if the session's login is ``identity``."""
    if not guard_of(session, name):
        return False
    channel = subscription_request(name).name
    if names.is_pattern(channel):
        return True
    # The name of a user channel decides by itself: it is closed to the users that it does not list.
    return channel not in identity.granted_channels and not _is_user_channel(identity.permissions, channel)


def read_needs_approval(session: Session, action: ReadAction, channel: str) -> bool:
    """Return whether a hook must approve a request to read from ``channel``."""
    if channel in session.subscriptions or not needs_approval(session, session.identity, channel):
        return False
    name = subscription_request(channel).name  # WAMP's meta API also asks about shared subscriptions.
    return _plugin_decides(session, name) or http_hook_decides(session, action, name)


def pending_approvals(session: Session, identity: Identity) -> list[str]:
    """Return the subscriptions that a hook must approve before a client with ``identity`` continues the session."""
    return [name for name in session.grants or () if awaits_approval(session, identity, name)]


def awaits_approval(session: Session, identity: Identity, name: str) -> bool:
    """Return whether ``name`` is one of the ``pending_approvals``."""
    grant = grant_of(session, name)
    if grant is None or not grant.is_pending or not _is_one_channel(name):
        return False
    return login_allows(identity, name) and needs_approval(session, identity, name)


def _is_one_channel(name: str) -> bool:
    """Return whether a subscription is one that a hook can approve."""
    return not names.is_pattern(subscription_request(name).name)


def _is_user_channel(permissions: Permissions, channel: str) -> bool:
    return "#" in channel and any(covers(pattern, channel) for pattern in permissions.permit.user_channels or ())


# --- requests to read -------------------------------------------------------------------------------------------------


def may_read(session: Session, action: ReadAction, channel: str) -> bool:
    """Return whether the session may read from ``channel``, provided that it has any approval that it needs."""
    if _is_closed(session, channel):
        return False
    if session_may(session, action, "channel", channel):
        return True
    return _falls_back_on_subscribe(session, action) and token_allows(session, "subscribe", channel)


def authorize_read(session: Session, action: ReadAction, channel: str) -> None:
    """Raise ``Denied``, naming the list of patterns that decided, unless ``may_read`` is true."""
    if may_read(session, action, channel):
        return
    if _is_closed(session, channel) or _falls_back_on_subscribe(session, action):
        action = "subscribe"
    raise denial(session.identity.permissions, action, "channel", channel)


def may_see_members(session: Session, channel: str, *, is_monitor: bool) -> bool:
    """Return whether a channel's members may appear in a listing, for which no hook can be asked.

    Args:
        is_monitor: Whether the session has a permission that replaces ``presence``.
    """
    if _is_closed(session, channel) or read_needs_approval(session, "presence", channel):
        return False
    if not pattern_reaches("**", channel):
        return False  # The name itself is a secret.
    if is_monitor:
        return True
    _, kind, name = subscription_request(channel)
    if kind == "channel" and not names.is_pattern(name) and not session.hub.channel_rule(name).presence:
        return False
    return session_may(session, "presence", kind, name)


def _falls_back_on_subscribe(session: Session, action: ReadAction) -> bool:
    return action == "history" and session.identity.permissions.permit.history is UNSET


def _is_closed(session: Session, channel: str) -> bool:
    """Return whether ``deny`` or ``user_channels`` keeps the session out of ``channel``."""
    identity = session.identity
    if not identity.permissions.rules["subscribe"].closes(channel):
        return False
    return channel not in identity.granted_channels and not _has_entered(session, channel)


def _has_entered(session: Session, channel: str) -> bool:
    """Return whether a token or the server has admitted the session to a channel that is closed to its login."""
    return channel in session.subscriptions or token_allows(session, "subscribe", channel)


# --- the events of a pattern ------------------------------------------------------------------------------------------


def needs_deny_filter(permissions: Permissions, name: str) -> bool:
    """Return whether ``name`` is a pattern whose events must each be checked with ``is_excluded``."""
    return permissions.rules["subscribe"].overlaps_denied(name) and names.is_pattern(name)


def is_denied(session: Session, channel: str) -> bool:
    """Return whether ``deny`` lists ``channel``, even if a token or the server has admitted the session to it."""
    return session.identity.permissions.rules["subscribe"].overlaps_denied(channel)


def is_excluded(session: Session, channel: str) -> bool:
    """Return whether ``deny`` withholds the events of ``channel`` from the session's pattern subscriptions."""
    return is_denied(session, channel) and not _has_entered(session, channel)


def may_receive_buffered(session: Session, channel: str) -> bool:
    """Return whether an event that was buffered under an earlier login may still be delivered."""
    if may_read(session, "subscribe", channel):
        return True
    is_subscribed = any(names.matches(pattern, channel) for pattern in session.subscriptions)
    return is_subscribed and not is_excluded(session, channel)
