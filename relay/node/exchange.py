"""Connects the core to other nodes, over whichever transport the configuration selects."""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import partial

import attrs

from relay.core.collaborators import HubCollaborators
from relay.core.internode.inbound import LocalNode
from relay.core.internode.interfaces import HistoryGaps, ISynchronizedTables
from relay.core.internode.lookups import SharedNameTable
from relay.core.internode.missed_messages import MissedMessages
from relay.core.lifecycle_subjects import SubjectFinder
from relay.core.sessions.remote_counts import RemoteSessionCounts
from relay.interfaces import INodeTransport
from relay.internode.exchange import MessageExchange
from relay.internode.lookups.exchange import LookupExchange
from relay.internode.peers import MessageOptions
from relay.internode.reachability import PeerReachability
from relay.node.core import CoreService, node_id_of_prefix
from relay.node.data_layout import has_other_nodes
from relay.node.service import NodeServices


class NodeConnector:
    """Builds the message exchange between this node's clients and those of other nodes.

    ``links`` is the transport to the other nodes. The service that creates this object must pass the data that
    ``links`` receives to the exchange. That service must also call ``extend`` from its ``collaborators`` method.

    Args:
        number: This node's number on the links.
        boot: A number that is different each time the node starts.
        features: Feature names to announce to clients in the handshake response (welcome).
        name_table: If given, users and channels are looked up there instead of being announced to all nodes.
        is_cut_off: Returns whether this node has lost the server or the majority through which it knows the others.
        is_mesh: Whether there is no such server or majority.
        may_be_cut_off: Returns whether this node has lost them too recently to tell that from an election.
    """

    def __init__(
        self,
        node: NodeServices,
        number: int,
        boot: int,
        links: INodeTransport,
        options: MessageOptions,
        shared_tables: ISynchronizedTables | None = None,
        features: tuple[str, ...] = (),
        name_table: SharedNameTable | None = None,
        is_cut_off: Callable[[], bool] = lambda: False,
        is_mesh: bool = False,
        may_be_cut_off: Callable[[], bool] = lambda: False,
    ) -> None:
        core = node[CoreService]
        hub = core.hub
        local = LocalNode(hub, core.router, core.sessions, core.prefix)
        self.migrations = local.migrations
        self.migrations.has_only_siblings = not has_other_nodes(node.config)
        create_exchange: Callable[..., MessageExchange] = MessageExchange
        if name_table is not None:
            create_exchange = partial(LookupExchange, name_table, core.router.presence.deliver_occupancy)
        self.exchange: MessageExchange = create_exchange(
            number,
            boot,
            core.prefix,
            local,
            links,
            node.reactor,
            hub.wheel,
            hub.flusher.at_turn_end,
            lambda: hub.on_lifecycle_event is not None,
            random.random,
            options,
            hub.fan_out,
        )
        self._shared_tables = shared_tables
        self._features = features

        self._requests = self.exchange.requests
        local.serve(self._requests)
        core.sessions.memberships.serve(self._requests)
        core.router.purger.serve(self._requests)
        core.router.channels.journal.filters.serve(self._requests)
        SubjectFinder(hub, core.router.presence).serve(self._requests)
        self._session_counts = RemoteSessionCounts(hub, self._requests, self.exchange.announcer.hold_user)
        missed_messages = MissedMessages(hub, core.router)
        self._reachability = PeerReachability(
            self.exchange, node.reactor, hub.unix_time, is_cut_off, missed_messages.report, is_mesh, may_be_cut_off
        )
        self._history_gaps: HistoryGaps | None = None

    def track_history_gaps(self) -> None:
        """Record when this node may have missed publications. Call this if each node stores its own copy of them."""
        self._reachability.track_publishers(node_id_of_prefix)
        self._history_gaps = self._reachability

    def extend(self, collaborators: HubCollaborators) -> HubCollaborators:
        """Return ``collaborators``, the core's dependencies, extended with the objects that reach the other nodes."""
        return attrs.evolve(
            collaborators,
            directory=self.exchange.announcer,
            remote_nodes=self.exchange.remote_nodes,
            migrations=self.migrations,
            shared_tables=self._shared_tables,
            peer_requests=self._requests,
            session_counts=self._session_counts,
            history_gaps=self._history_gaps,
            reachability=self._reachability,
            features=self._features,
        )
