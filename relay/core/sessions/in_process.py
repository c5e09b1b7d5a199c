"""Sessions whose client runs inside the node, such as a plugin's client from ``node.connect()``.

Such a client does not log in. The node creates its connection with a finished identity, and ``Session.is_in_process``
follows from the type of that connection. No listener creates this type, so a socket cannot obtain what it implies. The
names ``IN_PROCESS`` and ``TRUSTED_ROLE`` are only labels, and must never be used to decide about access.

The session has neither a device nor a resume secret, which are the two ways in which a login or another node can claim
a session. The connection is not in ``ConnectionAdmission.connections``, so the limits on connections, the memory budget
and draining pass it by.

A session with permissions of its own does not get the rights that the configuration gives to clients on the node's own
machine.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

from msgspec import structs

from relay import errors
from relay.config.auth import EVERYTHING, Permit
from relay.config.components import TRUSTED_ROLE
from relay.core.auth.grant import check_permit, check_user
from relay.core.identity import Identity
from relay.core.permissions import backend_permissions
from relay.core.sessions.connection import Connection
from relay.wire.handshake import Hello
from relay.wire.job_tracking import JOBS_FEATURE

if TYPE_CHECKING:
    from relay.core.sessions.admission import ConnectionAdmission
    from relay.core.sessions.base_peer import BasePeer

IN_PROCESS: Final = "in-process"
"""The authentication method, transport and listener that are shown for these sessions."""

ALL_PERMISSIONS: Final = structs.replace(
    EVERYTHING,
    call=("**", "$raft.**", "$keys.**", "$config.**", "$admin.**", "$backup.**", "wamp.**"),
    subscribe=("**", "$SYS.**", "wamp.**"),
)
"""Everything, including the privileged names that ``**`` does not cover."""


def in_process_identity(realm: str, user: str = "", permit: Permit = ALL_PERMISSIONS) -> Identity:
    """Build an identity whose permissions do not depend on the configuration. Raises ``BadName`` or ``ConfigError``."""
    check_user(realm, "realm")
    if user:
        check_user(user)
    check_permit(permit, "permissions")
    permissions = backend_permissions(permit, user)
    return Identity(user, realm, permissions, IN_PROCESS, authrole=TRUSTED_ROLE, own_permissions=True)


class InProcessConnection(Connection):
    """A connection from inside the node, which gets a session with ``identity`` whatever its hello says."""

    __slots__ = ("_identity",)

    is_in_process = True

    def __init__(self, admission: ConnectionAdmission, peer: BasePeer, identity: Identity) -> None:
        super().__init__(admission, peer)
        self._identity = identity

    def change_identity(self, identity: Identity) -> None:
        """Continue with another identity of the same realm and user, whether or not the session has started."""
        self._identity = identity
        if self.session is not None:
            self._admission.sessions.replace_identity(self.session, identity)

    def _log_in(self, hello: Hello) -> None:
        # This also drops a third-party protocol's request to continue an earlier session.
        features = tuple(feature for feature in hello.features if feature in ("renew", JOBS_FEATURE))
        hello = Hello(features=features, filters=hello.filters, client=hello.client)
        try:
            self._admission.sessions.begin(self._identity, self, hello)
        except errors.RelayError as error:
            self.refuse(error)
            return
        self.client = hello.client
        self._hold_requests_during_startup()

    def _hold_requests_during_startup(self) -> None:
        """Read no requests until the other processes are known, because these would miss their subscribers.

        Other clients wait for their welcome instead. A plugin would then still be starting when they are admitted.
        """
        peers = self._admission.hub.remote_nodes
        if peers is not None and not peers.startup.is_finished:
            self.peer.pause("meeting")
            peers.startup.when_finished(lambda: self.peer.resume("meeting"))
