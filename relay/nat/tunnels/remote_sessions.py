"""Represents a session in another process that controls a carrier in this one.

A carrier stays in the process that created it, its *home*, so that its streams survive when the client reconnects to
another worker or node. Permissions are checked where the session is, and quotas at the home.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred

from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.internode.interfaces import PeerRequests
from relay.core.permissions import permissions_for
from relay.util.node_ids import NodeId

if TYPE_CHECKING:
    from relay.core.sessions.session import Session

# Requests to the home.
LEASE: Final = "carriers.lease"
OPEN: Final = "carriers.open"
CLOSE: Final = "carriers.close"
HEALTH: Final = "carriers.health"
RELEASE: Final = "carriers.release"
# Requests to the session's process.
REVIEW: Final = "carriers.review"
PUSH: Final = "carriers.push"
CALL: Final = "carriers.call"

REQUEST_TIMEOUT_S: Final = 30.0
"""The time limit for requests whose handler waits for other nodes or for a client."""


class SessionDescription(msgspec.Struct, frozen=True):
    """Identifies a session to the home of its carrier.

    The last three fields are those of ``Identity`` that a user's revocation is compared with.
    """

    process: NodeId
    id: str
    realm: str
    user: str
    device: str
    token_id: str
    subject: str | None
    issued_at: float | None
    authenticated_at: float | None


class SessionMessage(msgspec.Struct, frozen=True):
    """A push or call from a carrier's home to its client."""

    home: NodeId
    session: str
    name: str
    body: bytes


class RemoteSession:
    """Has the attributes of a ``Session`` that a carrier needs. Its ``identity`` is for quotas and revocations only."""

    def __init__(self, description: SessionDescription, requests: PeerRequests) -> None:
        self.id = description.id
        self.process = description.process
        self.user = description.user
        self.device = description.device
        self.ended = False
        self._requests = requests
        self.update_identity(description)

    def update_identity(self, description: SessionDescription) -> None:
        """Follow the session to its current token."""
        permissions = permissions_for(Permit(), self.user)
        self.identity = Identity(
            self.user,
            description.realm,
            permissions,
            "remote",
            token_id=description.token_id,
            subject=description.subject,
            issued_at=description.issued_at,
            authenticated_at=description.authenticated_at,
        )

    def push(self, name: str, body: bytes) -> None:
        """Send a notice to the client."""
        self._requests.call_each([self.process], PUSH, SessionMessage(self._requests.node, self.id, name, body), None)

    def call(self, name: str, body: bytes) -> Deferred[None]:
        """Call the client, and discard its result. Fails with ``RelayError``."""
        message = SessionMessage(self._requests.node, self.id, name, body)
        return self._requests.call(self.process, CALL, message, None, REQUEST_TIMEOUT_S)


type CarrierSession = Session | RemoteSession
