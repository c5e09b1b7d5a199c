"""The objects outside the core that the hub calls."""

from __future__ import annotations

from typing import TYPE_CHECKING

import attrs

from relay.core.realm import LocalDirectory

if TYPE_CHECKING:
    from relay.core.internode.interfaces import HistoryGaps, ISynchronizedTables, PeerRequests, Reachability
    from relay.core.internode.peers import Peers
    from relay.core.sessions.migration.manager import MigrationManager
    from relay.core.sessions.remote_counts import RemoteSessionCounts
    from relay.interfaces import IDirectory, IRemoteAdmin, IRooms, ISignaling


@attrs.frozen(kw_only=True)
class HubCollaborators:
    """Connects a hub to other nodes and to optional services. The defaults describe a node that runs alone.

    Attributes:
        directory: Is notified when a user, channel or procedure appears on this node or leaves it.
        remote_nodes: Sends messages and requests to the other nodes.
        migrations: Moves sessions to and from the other nodes.
        shared_tables: The tables that all nodes share, such as token revocations.
        peer_requests: Sends internal requests to the other processes.
        session_counts: Counts a user's sessions in the other processes.
        history_gaps: Is set if each node keeps its own copy of the histories.
        reachability: Knows whether messages can reach all other processes.
        features: Feature names to add to every welcome frame.
        remote_admin: Handles admin operations that other nodes forward.
        signaling: Handles invitations to set up a direct connection between two clients, when they come from other
            nodes.
        rooms: Handles room messages from other nodes.
    """

    directory: IDirectory = attrs.Factory(LocalDirectory)
    remote_nodes: Peers | None = None
    migrations: MigrationManager | None = None
    shared_tables: ISynchronizedTables | None = None
    peer_requests: PeerRequests | None = None
    session_counts: RemoteSessionCounts | None = None
    history_gaps: HistoryGaps | None = None
    reachability: Reachability | None = None
    features: tuple[str, ...] = ()
    remote_admin: IRemoteAdmin | None = None
    signaling: ISignaling | None = None
    rooms: IRooms | None = None
