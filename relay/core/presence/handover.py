"""Moves members that are in their grace period to the process where their client is expected to return.

    the new process                                    the old process
    a login asks for its device's absent members ───▶  sends each one, and still lists it
    lists it, and announces the move             ◀───
    confirms, once all peers can see that        ───▶  stops listing it, and announces the move
    starts the session                           ◀───  answers

The session then finds the member in its own process, so subscribing needs no request to other processes. Absent members
also follow a session that migrates, or that a login elsewhere replaces. Watchers treat the move like a migration.

Invariant:
    Only one process lets a session take an absent member's ID. The old process gives up that right when it sends the
    member, and regains it only if the new process refuses. Without an answer, it lists the member until the grace
    period ends.

A login without a device takes all such members of its user, because its channels are not known yet. If several pages
return together on different processes, only those on one continue as former members. A device also joins as a new
member if its former process does not answer, or ``auth.duplicate_device`` is ``refuse`` and its old session can still
be resumed. A lost node's members get no grace period, because only their own node can pass on their IDs.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import TYPE_CHECKING, Final

import msgspec
from twisted.internet.defer import Deferred, gatherResults

from relay.core.internode.round_trips import ask_peers
from relay.core.presence.grace import AbsentMember, listed_name, owner_of
from relay.errors import RelayError
from relay.wire import internode, kinds
from relay.wire.handshake import Member, read, write
from relay.wire.internode import Target
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.internode.interfaces import PeerRequests
    from relay.core.internode.peers import Hosts, Peers
    from relay.core.presence.members import Presence
    from relay.core.sessions.session import Session
    from relay.util.node_ids import NodeId, NodeMask

FETCH: Final = "presence.fetch_absent"
"""A request for the absent members of a realm's user and device. It is answered once they have been handed over."""
ADOPT: Final = "presence.adopt_absent"
"""A request to list the member in a ``joined`` event for so many seconds. It returns whether the receiver does."""


class AbsenceHandover:
    """Sends absent members to other processes, and adopts theirs. It is unused in a process that has no peers."""

    _requests: PeerRequests

    def __init__(self, hub: Hub, presence: Presence) -> None:
        self._hub = hub
        self._presence = presence
        self._absences = presence.absences

    @property
    def _peers(self) -> Peers:
        assert self._hub.remote_nodes is not None
        return self._hub.remote_nodes

    def serve(self, requests: PeerRequests) -> None:
        """Start exchanging absent members with the other processes."""
        self._requests = requests
        requests.register_with_sender(FETCH, tuple[str, str, str], self._send_requested)
        requests.register(ADOPT, tuple[Message, float], self._adopt)

    # --- the new process --------------------------------------------------------------------------------------------

    def fetch(self, realm: str, user: str, device: str, then: Callable[[], object]) -> None:
        """Bring a device's absent members here, then call ``then``. The wait has the limit of any query to a peer."""
        config = self._hub.config
        has_grace = config.timing.presence_grace_s or any(rule.presence_grace_s for rule in config.channels)
        if not (user and has_grace):
            then()
            return

        def request(found: list[Hosts]) -> None:
            of_user, of_absences = found
            node_mask = of_user.known | of_absences.known
            ask_peers(self._requests, FETCH, (realm, user, device), None, node_mask).addCallback(lambda _: then())

        # Race with the end of the previous session: its process may not have announced the absent members yet. It
        # does so before it withdraws the user, so one of these lookups finds it.
        names = user, listed_name(user, device)
        gatherResults([self._peers.locate(realm, Target(internode.USER, name)) for name in names]).addCallback(request)

    def _adopt(self, request: tuple[Message, float]) -> Deferred[bool] | bool:
        """List a member that a peer has sent. Return False to refuse it, or else True once the peers know."""
        message, remaining_s = request
        hub = self._hub
        presence = self._presence
        sender = message.sender
        assert sender is not None
        name = message.name
        member = read(message, Member)
        if member.info is not None:
            member = msgspec.structs.replace(member, info=msgspec.Raw(msgspec.json.encode(member.info)))
        if len(self._absences) >= hub.config.limits.absent_members_max or presence.is_local_member(message):
            return False

        was_occupied = presence.is_occupied_here(sender.realm, name)
        self._absences.add(name, hub.sessions.get(member.session), member, sender, remaining_s)
        if not was_occupied:
            presence.occupied(sender.realm, name)
        presence.announce_arrival(name, member, sender)

        # If the old process withdrew its member any earlier, the channel could appear to be empty.
        announced: Deferred[bool] = Deferred()
        self._peers.when_announced(partial(announced.callback, True))
        return announced

    # --- the old process --------------------------------------------------------------------------------------------

    def _send_requested(self, sender: NodeId, request: tuple[str, str, str]) -> Deferred[object] | None:
        realm, user, device = request
        return self.send_device(realm, user, device, self._peers.mask_of(sender))

    def send_device(self, realm: str, user: str, device: str, node: NodeMask) -> Deferred[object] | None:
        """Send the members that a device's next session may continue. Return None if there is nothing to wait for."""
        absences = self._absences.of_owner(realm, (user, device)) if user else []
        return self._send_all([absence for absence in absences if absence.has_ended], node)

    def send_session(self, session: Session, node: NodeMask) -> None:
        """Send the absent members of a session that is migrating to ``node``."""
        owner = owner_of(Member(session.id, session.user, session.device))
        absences = self._absences.of_owner(session.realm.name, owner)
        self._send_all([absence for absence in absences if absence.session is session], node)

    def _send_all(self, absences: Iterable[AbsentMember], node: NodeMask) -> Deferred[object] | None:
        movable = [absence for absence in absences if not absence.is_handed_over]
        if not movable or not self._requests.peers(node):
            return None
        finished: Deferred[object] = Deferred()
        sent = gatherResults([self._send(absence, node) for absence in movable])
        # The new process must hear that the members have left this one before its login continues.
        sent.addCallback(lambda _: self._peers.when_routed(partial(finished.callback, None)))
        return finished

    def _send(self, absence: AbsentMember, node: NodeMask) -> Deferred[None]:
        remaining_s = self._absences.remaining_s(absence)
        absence.is_handed_over = True
        absence.cancel()  # It must not be reported as having left while the new process is about to list it.

        event = write(kinds.JOINED, absence.member, 0, absence.channel)
        event.sender = absence.sender
        answered = ask_peers(self._requests, ADOPT, (event, remaining_s), bool, node)
        return answered.addCallback(partial(self._finish, absence))

    def _finish(self, absence: AbsentMember, results: list[object]) -> None:
        if absence not in self._absences:
            return  # Its own session has returned to this process meanwhile.
        if True not in results:
            absence.is_handed_over = any(isinstance(result, RelayError) for result in results)
            self._absences.restart_timer(absence)
            return

        self._absences.remove(absence)
        presence = self._presence
        realm = absence.sender.realm
        presence.announce_move(kinds.LEFT, absence.channel, absence.member, absence.sender)
        # The new process may already have reported that the member left, which was ignored while it was listed here.
        is_known = presence.is_remote_member(realm, absence.channel, absence.member)
        if not is_known and not self._peers.hold_member(realm, absence.channel, absence.member):
            presence.notify_about(kinds.LEFT, absence.channel, absence.member, absence.sender)
        if not presence.is_occupied_here(realm, absence.channel):
            presence.vacated(realm, absence.channel)
