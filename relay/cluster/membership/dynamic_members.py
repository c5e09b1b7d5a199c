"""Manages non-voting members, which join a running cluster by themselves and are removed when they leave.

In this module, a "member" is such a node. The nodes that are listed in the cluster's configuration are "configured
nodes", or hubs. Raft group 1 replicates the key-value store, and further Raft groups replicate the storage shards,
which are called "slots".

::

    member                                          configured nodes (hubs)
    picks a random ID, with an empty directory
    discovers one hub (``peer_finder``) ── link ──▶ dials back and advertises its own peers
    links to all hubs, and to other members ──────▶ the leader of group 1 adds it as a learner; the slots follow
    exits, or is absent for ``forget_s``            the leader removes it, and it is no longer dialled

The IDs of members come from a reserved range (``MEMBERS``), so every leader knows which nodes it may remove. The
cluster records the ID of each voter's data directory, but it does not do so for members. If a member is removed while
it is still running, it is simply added again when it reconnects. This is safe because a member never votes.

Until a member is removed, its ID is tied to the credential with which it connected. A node with a different join token
cannot use that ID.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Final

from twisted.internet.task import LoopingCall
from twisted.logger import Logger

from relay.cluster.links.handshake import REFUSED_NODE, REFUSED_PROTOCOL, Hello
from relay.cluster.membership.join_tokens import JoinTokenClaims, read_token, token_claims_of
from relay.cluster.membership.peer_finder import AbsenceTracker, DialBackTransport, PeerFinder, PeerFinderOptions
from relay.cluster.multiraft.group import RaftGroup
from relay.cluster.multiraft.manager import MultiRaft
from relay.config.cluster import MEMBERS, Cluster
from relay.errors import RelayError
from relay.interfaces import IRegistry
from relay.internode.multihop.codec import LEAF, PathAdvertisement
from relay.util.node_ids import NodeId

log = Logger()

POLL_INTERVAL_S: Final = 1.0
KV_GROUP: Final = 1
LAG_MAX: Final = 100
"""The number of committed entries that a member may have left to apply and still count as caught up.

It is not zero because a member always lags slightly while writes continue.
"""
TOKEN_EXPIRED: Final = "the token (cluster.token) has expired: create a new one with `relay cluster token`"
TOKEN_REVOKED: Final = "the token (cluster.token) was revoked: create a new one with `relay cluster token`"


def has_joined(groups: MultiRaft, slots: Sequence[int]) -> bool:
    """Return whether this node has joined as a learner and caught up with the log.

    This must hold for the key-value store's Raft group, and for each shard's Raft group listed in ``slots``.
    """
    if not slots:
        return False

    for number in (KV_GROUP, *slots):
        status = groups.groups[number].status()
        lag = status.committed - status.applied
        if groups.node not in status.learners or not status.leader or lag > LAG_MAX:
            return False
    return True


class LearnerAdmission:
    """Adds connected members to ``group`` as learners, and removes members that stay absent.

    It acts only while this node is the group's leader.
    """

    def __init__(self, group: RaftGroup, connected: Callable[[], set[int]], absences: AbsenceTracker) -> None:
        self._group = group
        self._connected = connected
        self._absences = absences
        self._change_pending = False

    def poll(self) -> None:
        """Make the pending membership changes, one at a time."""
        group = self._group
        connected = self._connected()
        learners = {node for node in group.status().learners if node in MEMBERS} if group.leading else set()
        overdue = self._absences.overdue(learners - connected)
        if self._change_pending or not group.leading:
            return

        if connected - learners:
            self._change(group.add_learner, min(connected - learners), "member {node} has joined the cluster")
        elif overdue:
            self._change(group.remove, overdue[0], "member {node} was absent for too long and has been removed")

    def _change(self, propose_change: Callable[..., object], node: NodeId, log_template: str) -> None:
        def done(members: object, error: RelayError | None) -> None:
            self._change_pending = False
            if error is None:  # otherwise it is retried at the next poll
                log.info(log_template, node=node)
                self.poll()

        self._change_pending = True
        propose_change(node, done)


class DynamicMembers:
    """Authenticates, discovers and tracks non-voting members. It runs on every node, including the members.

    Args:
        raft, messages: The transports for Raft traffic and for client messages.
        wall_s: Returns the Unix time.
        refuse: Shuts this node down with the given reason.

    Attributes:
        is_revoked: Returns whether the ID of a join token has been revoked.
    """

    def __init__(
        self,
        config: Cluster,
        raft: DialBackTransport,
        messages: DialBackTransport,
        random: Callable[[], float],
        wall_s: Callable[[], float],
        refuse: Callable[[str], object],
    ) -> None:
        self.token_claims: JoinTokenClaims | None = read_token(str(config.token))[0] if config.token else None
        """The claims in this node's join token, if it has one."""
        self.is_revoked: Callable[[str], bool] = lambda token_id: False
        self._config = config
        self._raft_links = raft
        self._message_links = messages
        self._wall_s = wall_s
        self._refuse = refuse

        section = config.members
        options = PeerFinderOptions(
            nodes_max=config.links_max, direct_max=section.direct_max, forget_s=section.forget_s
        )
        self._message_finder = PeerFinder(config.node, messages, random, options, self._is_permanent)
        self._raft_finder = PeerFinder(config.node, raft, random, options, self._is_permanent)
        self._registries: Sequence[IRegistry] = ()
        self._groups: MultiRaft | None = None
        self._admission: LearnerAdmission | None = None
        self._credentials: dict[int, JoinTokenClaims | None] = {}  # each member's credential; None is the secret
        self._poller = LoopingCall(self._poll)
        self._poller.clock = raft.reactor

    def start(self, registries: Sequence[IRegistry], port: int) -> None:
        """Start discovery.

        On a member, this searches for the configured nodes. On a configured node, it announces the node's ``port``.
        """
        self._registries = registries
        self._poller.start(POLL_INTERVAL_S).addErrback(lambda failure: log.failure("checking members failed", failure))
        for registry in registries:
            registry.start(0 if self._config.is_member else port, self._addresses_found)

    def start_admitting(self, groups: MultiRaft) -> None:
        """Start admitting members, once the Raft groups are running."""
        self._groups = groups
        absences = AbsenceTracker(self._raft_links.reactor.seconds, self._config.members.forget_s)
        if KV_GROUP in groups.groups:
            self._admission = LearnerAdmission(groups.groups[KV_GROUP], self.connected_nodes, absences)

    def stop(self) -> None:
        """Stop discovery and polling."""
        if self._poller.running:
            self._poller.stop()
        for registry in self._registries:
            registry.stop()
        self._message_finder.stop()

    def connected_nodes(self) -> set[int]:
        """Return the members that have Raft links with this node in both directions."""
        return {node for node in self._raft_links.connected_nodes() if node in MEMBERS}

    def check_hello(self, hello: Hello) -> tuple[int, str] | None:
        """Check a peer's handshake message against the rules for members and join tokens.

        Return None to accept the connection, or a ``(code, reason)`` pair to refuse it.
        """
        config = self._config
        claims = token_claims_of(hello)
        if hello.node not in MEMBERS:
            return None if claims is None else (REFUSED_NODE, f"node {hello.node} has a token, but is not a member")
        if not (hello.address.isascii() and hello.address.isdecimal()):
            return REFUSED_PROTOCOL, f"member {hello.node} names no port"

        if claims is not None and self.token_claims is not None:
            return REFUSED_PROTOCOL, "members with tokens cannot link to one another"
        if fault := self._fault_of(claims):
            return REFUSED_PROTOCOL, fault
        if self._uses_other_token(hello):
            return REFUSED_NODE, f"another member has the ID {hello.node}: restart this one to pick a new ID"

        if config.alone:
            return REFUSED_PROTOCOL, "a single-node cluster accepts no members: add more nodes to cluster.peers"
        connected = {node for node in self._message_links.connected_nodes() if node in MEMBERS}
        if not config.is_member and len(connected - {hello.node}) >= config.members.count_max:
            return REFUSED_PROTOCOL, f"the cluster has {len(connected)} members, the limit (cluster.members.count_max)"
        return None

    def hello_received(self, hello: Hello) -> None:
        """Record the join token with which a node authenticated, or None if it used the cluster secret."""
        self._credentials[hello.node] = token_claims_of(hello)

    def paths_changed(self, advertised: Mapping[int, PathAdvertisement]) -> None:
        """Handle an update to the list of nodes that peers have advertised.

        If this node is a non-voting member, it connects to those nodes. If it is a configured node, it checks whether
        any new members should be added as learners.
        """
        if not self._config.is_member:
            if self._admission is not None:
                self._admission.poll()
            return

        finder = self._message_finder
        finder.paths_changed(advertised)
        for node, dialer in self._message_links.dialers.items():
            if node not in MEMBERS and node not in self._raft_links.dropped:
                self._raft_links.dial_at(node, dialer.address)
        if self.token_claims is None and not finder.at_direct_limit:
            for path in advertised.values():
                if path.role != LEAF:
                    finder.dial(path)

    def _fault_of(self, claims: JoinTokenClaims | None) -> str:
        """Return why a join token is no longer valid, or "" if it is valid or there is none."""
        if claims is None:
            return ""
        if claims.expires_at_s <= self._wall_s():
            return TOKEN_EXPIRED
        return TOKEN_REVOKED if self.is_revoked(claims.id) else ""

    def _uses_other_token(self, hello: Hello) -> bool:
        claims = token_claims_of(hello)
        return claims is not None and self._credentials.get(hello.node, claims) != claims

    def _addresses_found(self, addresses: Iterable[str]) -> None:
        if self._config.is_member and all(node in MEMBERS for node in self._message_links.connected_nodes()):
            self._message_finder.add_addresses(addresses)

    def _is_permanent(self, node: NodeId) -> bool:
        return node not in MEMBERS and not self._config.is_member

    def _poll(self) -> None:
        if fault := self._fault_of(self.token_claims):
            self._refuse(fault)

        dialled = [
            dialer.link
            for transport in (self._raft_links, self._message_links)
            for dialer in transport.dialers.values()
        ]
        for link in (*self._raft_links.incoming, *filter(None, dialled)):
            peer = link.handshake.peer
            if peer is not None and (self._fault_of(token_claims_of(peer)) or self._uses_other_token(peer)):
                link.end()

        self._message_finder.poll()
        self._raft_finder.poll()
        for node in self._credentials.keys() - self._raft_links.dialers.keys() - self._message_links.dialers.keys():
            del self._credentials[node]

        if self._groups is not None and self._admission is not None:
            self._admission.poll()
            batches = self._groups.batcher.outbound.nodes
            for node in [node for node in batches if node in MEMBERS and node not in self._raft_links.dialers]:
                del batches[node]
