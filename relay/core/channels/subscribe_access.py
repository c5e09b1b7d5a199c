"""Authorizes a subscribe request, including the presence and recovery that its options ask for."""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import structs

from relay import errors
from relay.core.authorization import require
from relay.core.channel_access import SubscriptionGrant, check_subscription, may_recover, may_watch_members
from relay.wire import names
from relay.wire.handshake import SubscribeOptions

if TYPE_CHECKING:
    from relay.core.sessions.session import Session


def authorize_subscription(
    session: Session, name: str, grant: SubscriptionGrant | None, options: SubscribeOptions
) -> None:
    """Raise ``RelayError`` unless a subscription is allowed with these options."""
    check_subscription(session, name, grant)

    if options.presence:
        if not may_watch_members(session, name, grant):
            permissions = session.identity.permissions if grant is None or grant.token is None else grant.permissions
            require(permissions, "presence", "channel", name)
            raise errors.Denied(f"no permission `presence` for channel {name}; `as_subscriber` does not list it")
        if not names.is_pattern(name) and not session.hub.channel_rule(name).presence:
            raise errors.Unsupported(f"presence is off for {name} (presence: false in its rule)")

    if (options.last or options.since_time) and not may_recover(session, name):
        raise errors.Denied(f"no permission `history` for channel {name}; subscribe without asking for past events")


def without_denied_options(
    session: Session, name: str, grant: SubscriptionGrant | None, options: SubscribeOptions
) -> SubscribeOptions:
    """Remove the options for which ``authorize_subscription`` would reject a subscription to one channel."""
    if options.presence:
        rule = session.hub.channel_rule(name)
        if not (rule.presence and rule.joined_left and may_watch_members(session, name, grant)):
            options = structs.replace(options, presence=False)
    if not may_recover(session, name):
        options = structs.replace(options, last=0, since_time=0)
    return options
