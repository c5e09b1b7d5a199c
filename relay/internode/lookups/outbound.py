"""Sends messages and queries for a user or channel to the processes that the shared table lists."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

import msgspec
from twisted.internet.defer import Deferred, succeed

from relay import errors
from relay.core.internode.lookups import Listings, anonymous_user
from relay.core.internode.outbound import EMPTY_TALLY
from relay.core.internode.peers import ANY_HOST, Hosts, OnPresence, OnRouted
from relay.interfaces import ILocalNode
from relay.interfaces.links import OnReply
from relay.internode.codec import EVENT, TARGETED, encode, message_record
from relay.internode.device_claims import FinishClaim
from relay.internode.directory import InterestDirectory
from relay.internode.interest import CHANNEL, HERE, OCCUPIED, SESSION, USER, WATCHED, Key
from relay.internode.lookups.announcer import ListingAnnouncer
from relay.internode.lookups.calls import LookupCall
from relay.internode.lookups.forwarding import NamedRecord
from relay.internode.lookups.hosts import HostResolver, key_of_channel, key_of_session
from relay.internode.lookups.occupancy import OccupancyReporter
from relay.internode.lookups.rounds import LookupRounds
from relay.internode.outbound import RemoteNodes, wait_of
from relay.internode.peers import PeerNodes
from relay.internode.remote_presence import RemotePresence
from relay.util.node_ids import NodeId, NodeMask
from relay.util.timer_wheel import TimerWheel
from relay.wire import internode, kinds
from relay.wire.internode import Done, Target
from relay.wire.message import Message
from relay.wire.names import is_pattern


class LookupRemoteNodes(RemoteNodes):
    """Implements ``Peers`` with a shared table. Patterns and procedures are still announced, as in the base class."""

    knows_all_names = False

    def __init__(
        self,
        node: NodeId,
        local_node: ILocalNode,
        peers: PeerNodes,
        announcer: ListingAnnouncer,
        directory: InterestDirectory,
        presence: RemotePresence,
        wheel: TimerWheel,
        random: Callable[[], float],
        round_trip: Callable[[str], Deferred[bool]],
        rounds: LookupRounds,
        hosts: HostResolver,
        occupancy: OccupancyReporter,
    ) -> None:
        super().__init__(node, local_node, peers, announcer, directory, presence, wheel, random, round_trip)
        self.when_findable = announcer.when_listed
        self._announcer = announcer
        self._rounds = rounds
        self._hosts = hosts
        self._occupancy = occupancy
        self._hosts_of_logins: dict[Key, NodeMask] = {}

    # --- finding and being found ------------------------------------------------------------------------------------

    def find_possible(self, realm: str, target: Target, excluded: NodeMask = 0) -> NodeMask:
        """Return all reachable peers, because only a lookup can rule one out."""
        return self._peers.usable_mask & ~excluded

    def may_be_logging_in(self, realm: str, user: str) -> bool:
        """Return whether there is any peer, because only a lookup can tell more."""
        return self.has_peers

    def set_anonymous_device(self, realm: str, device: str, *, is_present: bool) -> None:
        """List a device as if it were a user, because claims go only to the listed processes."""
        self._announcer.user_interest(realm, anonymous_user(device), is_present)

    def announce_session(self, session_id: str, *, is_announced: bool) -> None:
        """Start or stop announcing a migrated session."""
        self._announcer.announce_session(key_of_session(session_id), is_announced=is_announced)

    def is_partitioned(self) -> bool:
        """Return whether a process is known to be running, although it cannot be reached."""
        return self._hosts.is_partitioned

    def reporting_nodes(self) -> tuple[NodeId, ...]:
        """Return the reachable nodes that report lifecycle events, including this one."""
        return tuple(self._occupancy.find_reporters())

    def locate(self, realm: str, target: Target) -> Deferred[Hosts]:
        """Look up the peers that have a user, a session, or subscribers of a channel."""
        if not self.has_peers:
            return succeed(Hosts(known=0, possible=0))
        key = _key_of_target(realm, target)
        located: Deferred[Hosts] = Deferred()

        def looked_up(listings: Listings) -> None:
            known = self._hosts.find_known(listings, key, HERE)
            located.callback(Hosts(known, self._hosts.find_possible(listings, key, HERE)))

        self._rounds.read(key, looked_up)
        return located

    def is_occupancy_pending(self, realm: str, channel: str) -> bool:
        """Return whether a change of the channel's occupancy is waiting for the table."""
        return self._occupancy.is_pending(key_of_channel(realm, channel))

    def after_occupancy(self, realm: str, channel: str, function: Callable[[], object]) -> None:
        """Call ``function`` once any pending change of the channel's occupancy has been delivered."""
        self._occupancy.after_pending(key_of_channel(realm, channel), function)

    # --- messages ---------------------------------------------------------------------------------------------------

    def send_event(
        self,
        realm: str,
        event: Message,
        sender: Any,
        done: Done | None,
        on_routed: OnRouted | None = None,
        trace_id: str = "",
        count: bool = True,
    ) -> bool:
        """Send ``event`` to the processes with subscribers of its channel."""
        key = CHANNEL, realm, event.name
        return self._send_by_name(EVENT, realm, key, HERE, event, trace_id.encode(), sender, done, on_routed, count)

    def send_message(
        self,
        realm: str,
        target: Target,
        message: Message,
        sender: Any,
        done: Done | None,
        on_routed: OnRouted | None = None,
        count: bool = True,
    ) -> bool:
        """Send ``message`` to the processes that host ``target``."""
        flag = HERE
        if target.what == internode.WATCHERS:
            key = CHANNEL, realm, message.name
            flag = WATCHED
        elif target.what == internode.KEPT:
            key = CHANNEL, realm, message.name
        elif target.what == internode.CHOSEN:
            key = CHANNEL, realm, target.name
        elif target.what in (internode.SESSION, internode.COMMANDS):
            key = key_of_session(target.name)
        elif target.what == internode.USER:
            key = USER, realm, target.name
        elif target.what in (internode.DEVICE, internode.DEVICE_SESSION) and not self._hosts.announcing_mask:
            # Peers without the table do not announce anonymous devices, so with such peers a claim goes to all.
            key = USER, realm, target.name or anonymous_user(target.device or "")
        else:
            return super().send_message(realm, target, message, sender, done, on_routed)
        return self._send_by_name(
            TARGETED, realm, key, flag, message, encode(target), sender, done, on_routed, count, wait_of(target)
        )

    def _send_by_name(
        self,
        op: int,
        realm: str,
        key: Key,
        flag: int,
        message: Message,
        target: bytes,
        sender: Any,
        done: Done | None,
        on_routed: OnRouted | None,
        count: bool,
        wait_s: float = 0.0,
    ) -> bool:
        if not self._peers.usable_mask:
            return False
        kind, _, name = key
        is_last_value = message.kind == kinds.PUBLISH  # Other publications are sent as events.
        number = 0 if done is None else self._next_number(count)
        record = message_record(self._encode_realm(realm), message, target, number, op)

        def looked_up(listings: Listings) -> None:
            self._batcher.postponed_bytes -= len(record)
            node_mask = self._hosts.find_possible(listings, key, flag)
            if kind == SESSION:  # It may be migrating to or from the node that its ID names.
                node_mask = node_mask | self._peers.find_session_issuer(name) or self._hosts.any_peer()
            elif is_last_value:
                node_mask |= self._hosts.announcing_mask & self._peers.usable_mask  # These keep their own copies.
            if on_routed is not None:
                on_routed(node_mask.bit_count())
            if node_mask:
                send = self._batcher.send_now
                self._send_record(send, node_mask, record, number, realm, message, target, sender, done, count, wait_s)
            elif done is not None:
                done(EMPTY_TALLY)

        self._batcher.postponed_bytes += len(record)
        self.backpressure.pause_if_congested(self._batcher.postponed_bytes, sender)
        if is_last_value:
            # Race with a new subscriber, which is listed and then reads the last value. Storing before the lookup
            # ensures that at least one side sees the other.
            self._rounds.read_after_stores(key, looked_up)
        elif flag == HERE and kind != SESSION and message.kind != kinds.UPDATED and on_routed is None and not wait_s:
            self._rounds.route(NamedRecord(key, record, number, done), looked_up)
        else:
            self._rounds.read(key, looked_up)
        return True

    def when_routed(self, function: Callable[[], object]) -> None:
        """Call ``function`` after the lookups so far."""
        self._rounds.when_finished(function)

    def choose_host(self, realm: str, target: Target) -> NodeMask | None:
        """Leave the choice to ``send_call``, so that the call keeps its place among the sender's messages."""
        return ANY_HOST if self.has_peers else None

    def send_call(
        self,
        node_mask: NodeMask,
        realm: str,
        target: Target,
        message: Message,
        sender: Any,
        on_reply: OnReply,
        on_routed: OnRouted | None = None,
    ) -> Callable[..., None]:
        """Send a call. If ``node_mask`` is ``ANY_HOST``, ``target`` is a user or session that has to be looked up."""
        send_call = super().send_call
        if node_mask != ANY_HOST:
            return send_call(node_mask, realm, target, message, sender, on_reply, on_routed)

        def send(host: NodeMask, connected_only: bool, on_host_reply: OnReply) -> Callable[..., None]:
            host_target = msgspec.structs.replace(target, connected_only=True) if connected_only else target
            return send_call(host, realm, host_target, message, sender, on_host_reply, on_routed)

        key = _key_of_target(realm, target)
        seeks_connected = target.what == internode.USER and not target.connected_only
        call = LookupCall(key, self._rounds, self._hosts, self._batcher, send, on_reply, seeks_connected)
        call.start()
        return call.send_part

    # --- presence and logins ----------------------------------------------------------------------------------------

    def query_presence(self, question: internode.PresenceQuery, done: OnPresence) -> None:
        """Send a presence query to the processes on which the channel has members, or the user is online."""
        is_about_user = question.what == internode.PRESENCE
        key = USER if is_about_user else CHANNEL, question.realm, question.name
        if is_about_user:
            done = partial(self._status_found, key, done)
        if not self.has_peers or question.what == internode.MATCHES:
            super().query_presence(question, done)
            return

        def looked_up(listings: Listings) -> None:
            node_mask = self._hosts.find_possible(listings, key, OCCUPIED)
            if is_about_user:  # A client is welcomed before its user is listed as online.
                node_mask |= self._hosts.find_known(listings, key, HERE)
            self._ask_nodes(node_mask, question, done)

        self._rounds.read(key, looked_up)

    def _status_found(self, key: Key, done: OnPresence, answers: Callable[[], Sequence[Any]], unanswered: int) -> None:
        is_online = self._occupancy.is_occupied_here(key) or any(answer.online for answer in answers())
        self._occupancy.watched.record_reply(key, is_online=is_online)
        done(answers, unanswered)

    def set_watched(self, realm: str, name: str, watched: bool) -> None:
        """Start or stop receiving the presence events of a channel or pattern."""
        super().set_watched(realm, name, watched)
        if not watched and is_pattern(name):
            self._occupancy.watched.forget_unwatched_channels()

    def occupied_channels(self, realm: str) -> set[str]:
        """Return the channels that the local watchers of patterns know as occupied."""
        return super().occupied_channels(realm) | self._occupancy.watched.occupied_channels(realm)

    def set_occupied(self, realm: str, name: str, occupied: bool) -> None:
        """Record a channel's first or last local member. Watchers are notified once the table has answered."""
        self._occupancy.set_occupied(key_of_channel(realm, name), occupied)

    def find_known(self, realm: str, target: Target, excluded: NodeMask = 0) -> NodeMask:
        """Return the processes that are known to host ``target`` without a lookup, except for those in ``excluded``."""
        node_mask = super().find_known(realm, target, excluded)
        if target.what == internode.USER:
            node_mask |= self._hosts_of_logins.get((USER, realm, target.name), 0) & ~excluded
        return node_mask

    def announce_login(
        self,
        realm: str,
        user: str,
        device: str,
        refuse: bool,
        function: Callable[[errors.RelayError | None], object],
        instance: str = "",
    ) -> None:
        """List ``user``, and claim the device on the processes that have the user too.

        Of two simultaneous logins, the one that is written later finds the other.
        """
        listed_user = user or anonymous_user(device)
        key = USER, realm, listed_user
        release_user = self._announcer.hold_user(realm, listed_user)
        listed: Deferred[NodeMask] = Deferred()

        def looked_up(listings: Listings) -> None:
            node_mask = self._hosts.find_possible(listings, key, HERE)
            self._announcer.confirm_writes(partial(listed.callback, node_mask))

        def start_session(node_mask: NodeMask, finish_claim: FinishClaim) -> None:
            self._hosts_of_logins[key] = node_mask
            try:
                function(finish_claim())
            finally:
                self._hosts_of_logins.pop(key, None)
                release_user()

        def claimed(finish_claim: FinishClaim) -> None:
            listed.addCallback(start_session, finish_claim)

        # Race with a login elsewhere: this read shares a round with the write of ``hold_user``, so it is atomic.
        self._rounds.read(key, looked_up)
        if device:
            self.claims.begin((realm, user, device), instance, refuse, claimed)
        else:
            claimed(lambda: None)


def _key_of_target(realm: str, target: Target) -> Key:
    if target.what == internode.SESSION:
        return key_of_session(target.name)
    return USER if target.what == internode.USER else CHANNEL, realm, target.name
