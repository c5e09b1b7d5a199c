"""The signaling messages that set up a peer-to-peer call between two clients.

See ``docs/reference/service-protocols.md``.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

import msgspec
from msgspec import Meta

from relay.wire._masked_repr import masked_repr
from relay.wire.files import PEER

PUNCH: Final = "punch"
"""The name of the transport that Python clients support, which is UDP hole punching.

A client that does not announce it is taken to be a browser.
"""

_REJOIN_WAY: Final = "rejoin"
"""The entry in ``ways`` of a client that can continue a call in a new session."""
_REJOIN: Final = "$direct.rejoin"
"""The procedure that restores a call. A client calls it on the node, and the node calls it on the other client."""
_LOST: Final = b"lost"
"""Follows the call ID in a ``$direct.end`` push if the other client has not asked to end the call."""

_REPORT_PATH: Final = "$direct.path"
"""The procedure with which a client tells its node which path it sends on, for the console."""
_ReportedPath = Literal["direct", "turn", "node"]

TUNNEL_SERVICE: Final = "tunnel"
"""The key under which an invitation's ``info`` names a forwarded service."""
SERVICE_KEY_PREFIX: Final = "service:"
"""Starts the key of a ``$direct.rejoin`` that restores no call, but looks up the provider of a service.

The node passes that request to all of a user's clients, and no client shows it to its application.
"""
SKIPPED_SESSIONS_MAX: Final = 16
"""The maximum number of sessions that a caller can exclude from an invitation."""

Ways = Annotated[tuple[Annotated[str, Meta(max_length=32)], ...], Meta(max_length=8)]


def service_key(info: object) -> str:
    """Return the lookup key of the service that an invitation's ``info`` names, or "" if it is for an application."""
    if not isinstance(info, dict) or len(info) != 1:
        return ""
    if info.get(PEER) is True:
        return SERVICE_KEY_PREFIX + PEER
    name = info.get(TUNNEL_SERVICE)
    return f"{SERVICE_KEY_PREFIX}{TUNNEL_SERVICE}:{name}" if isinstance(name, str) else ""


class CallInvite(msgspec.Struct, omit_defaults=True):
    """Information about a call and the other party. The node sends one to each of the two participants.

    Attributes:
        stun: STUN servers, from which a client can learn its public address.
        ways: The transports that the remote party supports.
        address: The remote party's address, as its node sees it. It is set only if port prediction (guessing a NAT's
            next public port) is allowed.
        turn: Whether ``$turn.credentials`` is available.
    """

    call: str
    session: str
    user: str = ""
    device: str = ""
    info: Any = None
    stun: tuple[str, ...] = ()
    ways: Ways = ()
    address: str = ""
    turn: bool = False


class CallAccepted(msgspec.Struct, omit_defaults=True):
    """The reply that accepts a call invitation."""

    ways: Ways = ()


class Credentials(msgspec.Struct, frozen=True, omit_defaults=True):
    """The reply to ``$turn.credentials``, in the form of an ``RTCIceServer``.

    A URL lacks the host if the node does not know its own. ``others`` lists any further TURN servers.
    """

    urls: tuple[str, ...]
    username: str
    credential: str
    expires_in_s: float
    others: tuple[Credentials, ...] = ()

    def __repr__(self) -> str:
        return masked_repr(self, "credential")
