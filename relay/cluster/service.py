"""The service that starts and stops clustering on a node: its identity, Raft log, links and Raft groups.

The steps are:

1. ``startService`` checks that the Raft log belongs to this node's identity, and starts the links.
2. If this node is one of the cluster's founding voters, and its data directory is empty, it waits for a handshake
   with each of the other founding voters. This is called bootstrapping. With ``cluster.size`` instead of ``peers``,
   every node with an empty data directory waits, until ``membership.founding`` lets it go on.
3. ``_start_groups`` prepares and checks the Raft groups, starts their threads and ticks, and calls ``on_started``.
4. At shutdown, ``stopService`` transfers leadership away, stops the groups, links and threads, and closes the log.
"""

from __future__ import annotations

import random
import time
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Final

import attrs
from twisted.application.service import Service
from twisted.internet.defer import Deferred
from twisted.internet.endpoints import serverFromString
from twisted.internet.error import CannotListenError
from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from relay.cluster.clock import ClusterClock
from relay.cluster.feature_level import FEATURE, SUPPORTED_LEVEL, FeatureLevel, level_of
from relay.cluster.identity import NodeIdentity
from relay.cluster.links.frames import LANES
from relay.cluster.links.handshake import (
    ANY_NODE,
    MESSAGES,
    NONCE_BYTES,
    PROBE,
    RAFT,
    REFUSED_CLUSTER,
    REFUSED_INCARNATION,
    REFUSED_NODE,
    REFUSED_VERSION,
    Hello,
    LinkRefused,
)
from relay.cluster.links.transport import AcceptFactory, LinkOptions
from relay.cluster.membership.dynamic_members import KV_GROUP, DynamicMembers
from relay.cluster.membership.founding import Founding, size_feature
from relay.cluster.membership.join_tokens import read_token, token_claims_of
from relay.cluster.membership.peer_finder import DialBackTransport
from relay.cluster.membership.removed_nodes import REMOVED_FEATURE, RemovedNodes
from relay.cluster.membership.roster import is_other_cluster, roster_feature, roster_of
from relay.cluster.multiraft.interfaces import RaftStores
from relay.cluster.multiraft.manager import MultiRaft
from relay.cluster.multiraft.options import GroupOptions, options_for
from relay.cluster.multiraft.startup import mark_log, prepare_log
from relay.config.cluster import MEMBERS, Cluster
from relay.errors import ConfigError, RelayError
from relay.interfaces import IRegistry, IStateMachine
from relay.interfaces.link_version import LINK_VERSION
from relay.internode.peers import MessageOptions
from relay.util.fork_descriptors import mark_port
from relay.util.iteration_end import iteration_end_scheduler
from relay.util.node_ids import NodeId
from relay.util.platforms import runnable_seconds
from relay.util.reactor_interface import IReactor

log = Logger()

MEMBERS_POLL_S: Final = 1.0
"""The interval between checks for removed nodes, and between comparisons of the clocks."""


@attrs.frozen
class ClusterStorage:
    """The opened Raft storage, with the means to start and close it.

    The caller builds this object, because ``relay.cluster`` may not import ``relay.store``.
    """

    stores: RaftStores
    run_once: Callable[[], bool]  # performs one log write in this thread; False if none was queued
    start: Callable[[], object]  # starts the log's threads
    stop: Callable[[Callable[[], object]], object]  # flushes and closes the log, then calls back


def group_options(config: Cluster) -> GroupOptions:
    """Build the Raft group options from the configuration."""
    timing = options_for(config.profile)
    return attrs.evolve(
        timing,
        proposal_bytes_max=config.proposal_bytes_max,
        proposals_max=config.proposals_max,
        uncommitted_bytes_max=config.uncommitted_bytes_max,
        snapshot_log_bytes=config.snapshot_log_bytes,
        request_ticks=max(1, round(config.request_timeout_s / timing.tick_s)),
    )


def link_options(config: Cluster) -> LinkOptions:
    """Build the link options from the configuration."""
    urgent, _, snapshots = LinkOptions().lane_bytes_max
    return LinkOptions(lane_bytes_max=(urgent, config.link_queue_bytes_max, snapshots), links_max=config.links_max)


class ClusterService(Service):
    """Runs this node's links and Raft groups.

    Args:
        machines: The state machines to replicate, by Raft group number.
        on_fatal: Ends the process after an error that could lose acknowledged writes.
        on_refused: Ends the process with a message. It is called if this node must not run, because of its
            configuration, its data directory or a refusal from a peer.
        on_started: Called once the Raft groups are running.
        registries: The discovery mechanisms configured in ``config.find``.
        clock: Receives the readings of the other nodes' clocks.
    """

    def __init__(
        self,
        config: Cluster,
        identity: NodeIdentity,
        storage: ClusterStorage,
        machines: Mapping[int, IStateMachine],
        reactor: IReactor,
        *,
        random_bytes: Callable[[int], bytes],
        on_fatal: Callable[[BaseException], object],
        on_refused: Callable[[str], object],
        on_started: Callable[[MultiRaft], object] | None = None,
        messages: MessageOptions,
        registries: Sequence[IRegistry] = (),
        clock: ClusterClock | None = None,
    ) -> None:
        self.config = config
        self.identity = identity
        # A single-node cluster sends nothing to other nodes, and so has nothing to negotiate.
        self.level = FeatureLevel(SUPPORTED_LEVEL if config.alone else identity.level)
        self.level.on_raised.append(self._level_raised)
        self.groups: MultiRaft | None = None
        self.founders = config.founders
        self.clock = clock or ClusterClock(identity.node, time.time, time.monotonic)
        self.clock.set_voter_source(self._find_voters)
        self._compare_clocks()
        self.storage = storage
        self._machines = machines
        self._colocates_leaders = config.leaders == "colocated"
        self._reactor = reactor
        self._random_bytes = random_bytes
        self._random = random.Random(random_bytes(16))
        self.boot = int.from_bytes(random_bytes(8), "little")
        self._on_fatal = on_fatal
        self._on_refused = on_refused
        self._on_started = on_started
        self._removed_nodes: RemovedNodes | None = None
        self._removal_witnesses: set[NodeId] = set()
        """The nodes whose hellos have said that this one was removed, since it last had a leader."""
        self.features = [FEATURE]
        """The optional features that this node announces in the link handshake."""
        self.peer_features: dict[int, tuple[str, ...]] = {}
        """The features announced by each node that has completed a handshake with this process.

        Non-voting members that join dynamically are left out. They never return under the same ID, so their entries
        would only accumulate.
        """
        self._port: Any = None
        self._poller: LoopingCall | None = None  # polls for removed nodes

        if config.token:
            _, self._secret = read_token(str(config.token))
        else:
            self._secret = str(config.secret).encode()
        self.transport = self._create_transport(RAFT, link_options(config))
        message_link_options = LinkOptions(
            frame_bytes_max=messages.link_frame_bytes_max, lane_bytes_max=(messages.send_buffer_bytes,) * LANES
        )
        self.message_links = self._create_transport(MESSAGES, message_link_options)
        self.transport.share_port_with(self.message_links)
        self.dynamic_members = DynamicMembers(
            config, self.transport, self.message_links, self._random.random, self.clock.now, self.abort
        )
        self.founding: Founding | None = None
        """Finds the other nodes, if the configuration has ``size`` instead of ``peers``."""
        self._member_registries = registries
        if config.size:
            transports = (self.transport, self.message_links)
            self.founding = Founding(
                config, identity, self.boot, transports, registries, self._finish_bootstrap, self.abort
            )
            self._member_registries = ()  # A registry reports to one listener, and members need only the announcements.

    def _create_transport(self, purpose: int, options: LinkOptions) -> DialBackTransport:
        previous_secret = str(self.config.previous_secret).encode()
        return DialBackTransport(
            self.identity.node,
            self._reactor,
            self._secret,
            hello=self._build_hello,
            check=self._check_hello,
            on_hello=self._handshake_done,
            refused=self._link_refused,
            random=self._random.random,
            random_bytes=self._random_bytes,
            options=options,
            purpose=purpose,
            secret_for=partial(self._secret_for, self._secret),
            previous_secret_for=partial(self._secret_for, previous_secret) if previous_secret else None,
        )

    # --- IService -----------------------------------------------------------------------------------------------------

    def startService(self) -> None:
        """Start the links, and the Raft groups too unless the cluster must first be bootstrapped."""
        Service.startService(self)
        identity = self.identity
        try:
            self._write_durably(
                mark_log(self.storage.stores, identity.node, identity.incarnation_number, used=identity.used)
            )
            identity.mark_used()

            self._listen()
            for peer in self.config.peers:
                if peer.node != identity.node:
                    self.transport.add(peer.node, peer.address)
                    self.message_links.add(peer.node, peer.address)
            self.transport.start()
            self.message_links.start()
            self.dynamic_members.start(self._member_registries, self._port_number())

            if self.founding is None:
                self._start_with_peers()
            else:
                if not self.founding.is_waiting:
                    self._start_groups()
                self.founding.start(self._port_number())
        except RelayError as error:
            self.abort(str(error))

    def stopService(self) -> Deferred[None]:
        """Transfer leadership away, then stop the Raft groups, the links and the log."""
        Service.stopService(self)
        stopped: Deferred[None] = Deferred()

        def end() -> None:
            if self._poller is not None and self._poller.running:
                self._poller.stop()
            if self.groups is not None:
                self.groups.stop()
            if self.founding is not None:
                self.founding.stop()
            self.dynamic_members.stop()
            self.transport.stop()
            self.message_links.stop()
            if self._port is not None:
                self._port.stopListening()
            self.storage.stop(lambda: stopped.callback(None))

        if self.groups is not None and self.groups.batcher.failed is None:
            self.groups.retire(end)
        else:
            end()
        return stopped

    def reconfigure(self, config: Cluster) -> None:
        """Apply ``config.leaders``. The other settings need a restart."""
        self._colocates_leaders = config.leaders == "colocated"
        if self.groups is not None:
            self.groups.colocation.is_enabled = self._colocates_leaders

    # --- start-up -----------------------------------------------------------------------------------------------------

    def _start_with_peers(self) -> None:
        """Start the Raft groups, unless this node must first meet the other founders in ``peers``."""
        identity = self.identity
        if identity.roster and not identity.founders and identity.node in self.founders:
            raise ConfigError(
                "cluster.peers: this node has agreed to found a cluster by discovery; keep cluster.size until it runs"
            )
        is_new_founder = not identity.founders and identity.node in self.founders
        if not is_new_founder or self.founders == (identity.node,):
            self._start_groups()
        else:
            log.info(
                "a new voter: waiting for the other founding voters, {nodes}",
                nodes=", ".join(str(node) for node in self.founders if node != identity.node),
            )

    def _finish_bootstrap(self) -> None:
        """Start the Raft groups, now that the wait for the other founders is over."""
        try:
            self._start_groups()
        except RelayError as error:
            self.abort(str(error))

    def _listen(self) -> None:
        endpoint = serverFromString(self._reactor, self.config.listen)
        listening = endpoint.listen(AcceptFactory(self.transport))

        def listens(port: Any) -> None:
            self._port = port
            mark_port(port)

        def failed(failure: Failure) -> None:
            failure.trap(CannotListenError)
            self.abort(f"cluster.listen: {failure.getErrorMessage()}")

        listening.addCallbacks(listens, failed)
        listening.addErrback(lambda failure: log.failure("listening for other nodes", failure))

    def _port_number(self) -> int:
        """Return the TCP port on which this node listens, or 0 if there is none."""
        return 0 if self._port is None else int(getattr(self._port.getHost(), "port", 0))

    def _write_durably(self, writes: list[Any]) -> None:
        """Make ``writes`` durable synchronously. Use this only before the log's threads have started."""
        if writes:
            self.storage.stores.log.submit(writes)
            while self.storage.run_once():
                pass

    def _start_groups(self) -> None:
        """Start the Raft groups."""
        stores = self.storage.stores
        identity = self.identity
        if not identity.founders:
            identity.record_founders(self.founders)
        # Use the stored founders: the configuration may have changed, and a node that joined must never bootstrap.
        founders = identity.founders if identity.node in identity.founders else ()
        # A fencing token begins with the term. No cluster holds an election every millisecond, so a new one that starts
        # at the time issues greater tokens than any that it replaces.
        first_term = int(self.clock.now() * 1000)
        for number in self._machines:
            self._write_durably(prepare_log(stores, number, founders, first_term))

        groups = MultiRaft(
            identity.node,
            stores=stores,
            transport=self.transport,
            clock=self._reactor,
            at_turn_end=iteration_end_scheduler(self._reactor),
            random_below=self._random.randrange,
            options=group_options(self.config),
            on_fatal=self._on_fatal,
            runnable_s=runnable_seconds,
        )
        groups.colocation.is_enabled = self._colocates_leaders
        groups.inbound.on_clock = self.clock.reading_received
        listed_voters = self.founders if self.config.peers else ()
        for number, machine in self._machines.items():
            groups.add(number, machine, voters=listed_voters)
        self.groups = groups

        removed = RemovedNodes(identity.node, groups.replicas, self.transport, identity.founders)
        self._removed_nodes = removed
        self._poller = LoopingCall(self._poll, groups, removed)
        self._poller.clock = self._reactor
        polling = self._poller.start(MEMBERS_POLL_S)  # the first call runs before anything is applied
        polling.addErrback(lambda failure: log.failure("checking the members and their clocks failed", failure))

        if not self.config.alone:
            identity.record_level(self.level.active)  # before the log gets an entry of that level
        self.storage.start()
        groups.start()
        self.transport.set_receiver(groups)
        self.dynamic_members.start_admitting(groups)
        log.info(
            "node {node} of cluster {name} takes part in {count} groups",
            node=identity.node,
            name=self.config.name,
            count=len(self._machines),
        )
        if self._on_started is not None:
            self._on_started(groups)

    def _poll(self, groups: MultiRaft, removed: RemovedNodes) -> None:
        removed.poll()
        if groups.groups[KV_GROUP].leader:
            self._removal_witnesses.clear()  # This node has been added back, or their logs were out of date.
        self._compare_clocks()
        groups.batcher.outbound.send_clock(max(0, int(self.clock.system_s() * 1000)))

    def _compare_clocks(self) -> None:
        self.clock.update_agreed_time(self._find_voters())

    def _find_voters(self) -> Collection[int]:
        voters = () if self.groups is None else self.groups.groups[KV_GROUP].status().voters
        return voters or self.founders

    def absent_nodes(self) -> set[NodeId]:
        """Return the nodes that this one has failed to reach or to discover."""
        undiscovered = () if self.founding is None else self.founding.undiscovered_nodes()
        return self.transport.absent_nodes().union(undiscovered)

    def is_reported_as_removed(self) -> bool:
        """Return whether most of the other voters say that this node was removed. One alone may be out of date."""
        if self.groups is None or self.groups.groups[KV_GROUP].leader:
            return False
        other_voters = set(self.groups.groups[KV_GROUP].status().voters) - {self.identity.node}
        return 2 * len(other_voters & self._removal_witnesses) > len(other_voters)

    def was_member(self, node: NodeId) -> bool:
        """Return whether ``node`` is known to be a current or former member."""
        return self._removed_nodes is not None and node in self._removed_nodes.ever_members

    def abort(self, why: str) -> None:
        """Log ``why`` and shut the node down."""
        log.critical("{why}", why=why)
        self._on_refused(why)

    # --- feature level ------------------------------------------------------------------------------------------------

    def announced_levels(self) -> dict[int, int]:
        """Return the supported feature level of each node that has a Raft link to this one."""
        links = (link for link in self.transport.incoming if link.node and link.purpose == RAFT and not link.ended)
        return {link.node: level_of(link.handshake.peer) for link in links if link.handshake.peer is not None}

    def _level_raised(self) -> None:
        """Record the new level, and end the links with nodes that do not support it."""
        self.identity.record_level(self.level.active)
        log.info("the cluster now uses feature level {active}; older nodes cannot join", active=self.level.active)

        dialled = [
            dialer.link for transport in (self.transport, self.message_links) for dialer in transport.dialers.values()
        ]
        for link in (*self.transport.incoming, *filter(None, dialled)):
            if link.handshake.peer is not None and self.level.refusal(link.handshake.peer):
                link.end()

    # --- handshake callbacks ------------------------------------------------------------------------------------------

    def _build_hello(self, to: NodeId) -> Hello:
        identity = self.identity
        features = [*self.features, self.clock.handshake_feature]
        if self.dynamic_members.token_claims is not None:
            features.append(self.dynamic_members.token_claims.feature)
        if self.config.size:
            features.append(size_feature(self.config.size))
        if identity.roster:
            features.append(roster_feature(identity.roster))
        if self._removed_nodes is not None and self._removed_nodes.is_former_member(to):
            features.append(REMOVED_FEATURE)

        own_address = next((peer.address for peer in self.config.peers if peer.node == identity.node), "")
        return Hello(
            version=LINK_VERSION,
            cluster=identity.cluster,
            node=identity.node,
            incarnation=identity.incarnation,
            boot=self.boot,
            to=to,
            address=own_address or str(self._port_number()),
            founders=identity.founders,
            nonce=self._random_bytes(NONCE_BYTES),
            features=tuple(features),
        )

    def _secret_for(self, secret: bytes, hello: Hello) -> bytes:
        claims = token_claims_of(hello)
        return secret if claims is None else claims.derive_key(secret, self.identity.cluster)

    def _check_hello(self, hello: Hello) -> tuple[int, str] | None:
        identity = self.identity
        if hello.cluster != identity.cluster:
            return REFUSED_CLUSTER, f"node {hello.node} is in cluster {hello.cluster!r}, not {identity.cluster!r}"
        if hello.purpose == PROBE:
            is_member = hello.node in MEMBERS or token_claims_of(hello) is not None or self.config.is_member
            return (REFUSED_NODE, "non-voting members take no part in founding") if is_member else None
        if self.founding is not None and self.founding.is_waiting:
            return REFUSED_CLUSTER, f"node {identity.node} has not founded or joined a cluster yet"
        # This precedes the check of the incarnation, whose refusal would shut down a node of the other cluster.
        if is_other_cluster(identity, hello):
            return REFUSED_CLUSTER, f"nodes {hello.node} and {identity.node} are in two clusters with the same name"
        if hello.to not in (identity.node, ANY_NODE) or hello.node == identity.node:
            return REFUSED_NODE, f"node {hello.node} wants node {hello.to}, this is node {identity.node}"
        if not self.config.alone:
            reason = self.level.refusal(hello)
            if reason:
                return REFUSED_VERSION, reason

        refusal = self.dynamic_members.check_hello(hello)
        if refusal is not None or hello.node in MEMBERS:
            return refusal
        reason = identity.refusal(hello.node, hello.incarnation)
        return (REFUSED_INCARNATION, reason) if reason else None

    def _handshake_done(self, hello: Hello) -> None:
        if hello.purpose == PROBE:
            if self.founding is not None:
                self.founding.survey.probe_received(hello)
            return

        self.clock.handshake_received(hello.node, hello.features)
        if hello.node in MEMBERS:
            self.dynamic_members.hello_received(hello)
            return  # a member never returns with the same ID

        roster = roster_of(hello)
        if roster and not self.identity.roster and self.identity.node not in self.founders:
            self.identity.record_founding(self.identity.founders, roster)
        self.identity.record_peer(hello.node, hello.incarnation)
        self.peer_features[hello.node] = hello.features
        if REMOVED_FEATURE in hello.features:
            self._removal_witnesses.add(hello.node)
        else:
            self._removal_witnesses.discard(hello.node)
        if self.groups is None and hello.founders and hello.founders != self.founders:
            self.abort(
                f"cluster.peers: the cluster was founded by the voters {_join(hello.founders)}, the file says "
                f"{_join(self.founders)}; a node that joins later has voter: false"
            )
            return

        missing_founders = set(self.founders) - {self.identity.node} - self.peer_features.keys()
        if self.groups is None and self.running and not missing_founders:
            self._finish_bootstrap()

    def _link_refused(self, node: NodeId, error: LinkRefused) -> None:
        """Shut down if a peer has proved that this node's data directory was replaced."""
        if error.by_peer and error.trusted and error.refusal == REFUSED_INCARNATION:
            self.abort(f"node {node} refuses this node: {error}")


def _join(nodes: Iterable[int]) -> str:
    return ", ".join(map(str, nodes))
