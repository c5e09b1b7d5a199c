"""Recognizes a hello (handshake request) that its client has abandoned.

A client that gets no reply to its hello closes the connection and tries another node. The first node may read the hello
much later. If that node acted on the hello, it would take the session away from the client's current connection, or
replace the session with a new one for the same device.

A hello is considered stale in these cases, whatever the protocol:

- The kernel reports that the client has closed the connection.
- The hello reports fewer received frames than the client has since acknowledged.
- The node has just recovered from a stall. It cannot tell whether the client has closed the connection, because the
  notification may have been lost, and some transports do not send one.

Such a hello is rejected with a reason that allows reconnecting, in case the client is still waiting. For hellos that go
stale while their session is being fetched, see ``relay.core.sessions.migration.lookup``.

If the client's close never arrives, none of these signs appears, and the hello does replace the current connection.
Both have the same ``Hello.instance`` then, so the goodbye lets the client reconnect.
"""

from __future__ import annotations

import hmac
from typing import TYPE_CHECKING, Final

from relay.core.sessions.manager import hash_secret
from relay.core.sessions.migration.messages import device_session_name
from relay.wire.handshake import Hello, Login, Resume
from relay.wire.internode import SESSION, Target

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.identity import Identity
    from relay.interfaces import IPeer

STALE: Final = "the handshake was delayed, and the client may have connected again since; reconnect"


def is_stale_resume(hub: Hub, peer: IPeer, resume: Resume) -> bool:
    """Return whether a request to resume a session is stale."""
    session = hub.sessions.get(resume.session)
    if session is not None and session.has_acked_beyond(resume.received):
        return hmac.compare_digest(session.secret_hash, hash_secret(resume.secret))
    return peer.hung_up() or _was_paused(hub)


def is_stale_device_hello(hub: Hub, peer: IPeer, identity: Identity, hello: Hello) -> bool:
    """Return whether a hello is stale and could replace a connected session of the same device.

    Some clients send a hello and a few messages, and then close the connection without waiting for a reply. Their
    messages should still be handled. A hello for a new session is therefore not rejected merely because its connection
    is closed.
    """
    device = identity.device or hello.device
    if not device or not (identity.user or isinstance(hello, Login)):
        return False
    if _was_paused(hub) or (hello.resume is not None and peer.hung_up()):
        return True

    realm = hub.realms.get(identity.realm)
    local = None if realm is None else realm.devices.get((identity.user, device))
    if local is not None:
        return local.peer is not None and peer.hung_up() and not local.peer.hung_up()

    if hub.remote_nodes is None or not (isinstance(hello, Login) and hello.go_on):
        return False  # the device claim finds out whether another node has a connected session
    persistent_session = Target(SESSION, device_session_name(identity.realm, identity.user, device))
    return bool(hub.remote_nodes.find_known("-", persistent_session)) and peer.hung_up()


def _was_paused(hub: Hub) -> bool:
    return hub.remote_nodes is not None and hub.remote_nodes.was_paused()
