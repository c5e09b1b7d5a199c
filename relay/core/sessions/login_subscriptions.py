"""Gives the channels of a login the options of an ordinary subscription, such as recovery and join events.

The login admits the session to these channels, so no permission ``subscribe`` and no hook is needed. Each option still
needs its own permission, and is dropped without it.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from msgspec import structs

from relay.core.channel_access import Reason, SubscriptionGrant, grant_of
from relay.core.channels.subscribe_access import without_denied_options
from relay.dialects.base import LoginSubscriber
from relay.wire.handshake import SubscribeOptions, read

if TYPE_CHECKING:
    from relay.core.channels.channels import Channels
    from relay.core.sessions.connection import Connection
    from relay.core.sessions.session import Session
    from relay.wire.message import Message


def take_requests(connection: Connection) -> dict[str, Message]:
    """Return the protocol's subscribe requests by channel. They replace those that it sent along with the hello."""
    machine = connection.peer.machine
    if not isinstance(machine, LoginSubscriber):
        return {}
    requests = {request.name: request for request in machine.take_login_subscriptions()}
    connection.drop_early_subscriptions(requests)
    return requests


def subscribe_with_options(channels: Channels, session: Session, request: Message, role: str) -> None:
    """Carry out and answer a request for one of the login's channels. Raises ``RelayError``."""
    options = structs.replace(read(request, SubscribeOptions), role=role)
    grant = SubscriptionGrant(Reason.SERVER, session.user)
    channels.subscribe(session, request.name, options, request.seq, grant, fields=request.fields)
    # From now on the subscription rests on the login, and must end with it.
    channels.grants.forget(session, request.name)


def join_keeping_options(channels: Channels, session: Session, name: str, role: str) -> None:
    """Renew a subscription after its session's identity has changed, with the options that are still allowed."""
    previous = session.subscriptions[name].options
    options = without_denied_options(session, name, grant_of(session, name), structs.replace(previous, role=role))
    if options != previous:  # Joining again would cancel a recovery.
        channels.join(session, name, options)
