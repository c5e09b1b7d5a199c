"""The sessions that stand in for a client in the code of the queues."""

from __future__ import annotations

from typing import TYPE_CHECKING, Final

import attrs

from relay.config import Slow
from relay.config.auth import EVERYTHING
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.core.realm import LocalDirectory, Realm
from relay.core.sessions.base_peer import BasePeer
from relay.core.sessions.send_buffer import Flusher, SendBuffer
from relay.core.sessions.session import Session
from relay.wire.binary import encode_frame
from relay.wire.contracts import BINARY_MESSAGE

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.interfaces import IQueueRouting
    from relay.util.node_ids import NodeId
    from relay.util.timer_wheel import TimerEntry
    from relay.wire.message import Message, Sender

_ALL_FILTERS: Final = frozenset(range(256))
"""The leader sends every message unchanged. The session's own node undoes the filters that its client lacks."""
_ALL_PERMISSIONS: Final = Permissions(EVERYTHING)
"""The session's own node has checked its permissions."""

_UNUSED_OUTBOX: Final = SendBuffer(Flusher(lambda flush: None), len, Slow(), lambda: None)
CONNECTED: Final = BasePeer("", "", BINARY_MESSAGE, encode_frame, _UNUSED_OUTBOX)
"""A placeholder for a connection on another node. Nothing is sent to it."""


class StandInSession(Session):
    """Acts for a client whose permissions have been checked elsewhere. It is in none of the tables of sessions."""

    __slots__ = ()

    def __init__(self, hub: Hub, id_: str, realm: str, user: str) -> None:
        identity = Identity(user, realm, _ALL_PERMISSIONS, "")
        super().__init__(hub, id_, identity, Realm(realm, LocalDirectory()), "", 0.0, lambda *_: None)
        self.filters = _ALL_FILTERS
        self.peer = CONNECTED


class RemoteSessionProxy(StandInSession):
    """Represents a session of any node on a queue's leader.

    Args:
        sender: The session, or None for a request from an operator or a handler.

    Attributes:
        is_in_process: True unless the client is known to run outside its node's process.
    """

    __slots__ = ("end_timer", "node", "nodes")

    def __init__(self, hub: Hub, nodes: IQueueRouting, node: NodeId, realm: str, sender: Sender | None) -> None:
        user = "" if sender is None else sender.user
        super().__init__(hub, "" if sender is None else sender.session, realm, user)
        self.nodes = nodes
        self.node = node
        self.is_in_process = True
        self.end_timer: TimerEntry | None = None

    def update_labels(self, user: str, plugin_name: str) -> None:
        """Record whose session this is, as operators are shown."""
        if user != self.identity.user or plugin_name != self.identity.plugin_name:
            self.identity = attrs.evolve(self.identity, user=user, plugin_name=plugin_name)

    def send(self, message: Message, ahead: bool = False) -> None:
        """Send ``message`` to the real session, through its node."""
        self.nodes.tell(self.node, self.id, message)
