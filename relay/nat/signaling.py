"""Signaling for peer-to-peer calls: sets up a call between two sessions, and relays data until they connect directly.

::

    caller                       node                               the other user's clients
    $direct.call {user} ───────▶ permission, limits ── call ──────▶ $direct.ring {call, from …}   all at once
                                                    ◀── reply ───── the first to accept wins; the rest are cancelled
    {call, session, …}  ◀─────── the call is established
    $direct.signal "CALL …" ───▶ push $direct.signal "CALL …" ────▶ descriptions and candidates (both directions)
    $direct.send "CALL …" ─────▶ push $direct.frames "CALL …" ────▶ frames without a direct path (both directions)
    $direct.end {call}, or its session ends ─▶ push $direct.end ──▶ the call ends

In the diagram, ``CALL`` stands for the call ID. That ID is the only part of a forwarded body that the node reads.
"Descriptions and candidates" are the connection parameters and network addresses that the two clients exchange in order
to connect directly.

Each participant is represented by a ``CallLeg`` on the node that hosts its session. If the participants are on
different nodes or workers, each step is forwarded as an internode request with the target ``DIRECT``. A call reveals
each participant's address to the other, so each needs the ``direct`` permission for the other user. See
``docs/guides/peer-to-peer.md``.

A leg migrates with its session. If a session is lost, the other client gets ``$direct.end "CALL lost"``, and either
client can restore both legs with ``$direct.rejoin``. That works like an invitation, with the same permission checks,
and needs no state on any node: the clients recognize each other.

An invitation for one of relay's own services, such as a forwarded port, goes only to the client that offers it. That
client is looked up with a rejoin request whose key names the service, so no node keeps a list that could be stale.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, Literal

import attrs
import msgspec
from twisted.internet.defer import Deferred, execute
from twisted.python.failure import Failure
from zope.interface import implementer

from relay import errors
from relay.config.direct import Direct
from relay.core.authorization import Delegation
from relay.core.external_authorization import authorize_async, consult_authorizer
from relay.core.hub import error_message
from relay.core.rpc.pending_calls import error_of
from relay.interfaces import ISignaling
from relay.nat.invitations import CallTarget, combined_error, combined_rejoin_error, eligible_sessions, first_accepted
from relay.util.coroutines import start_coroutine
from relay.util.node_ids import NodeMask
from relay.wire import handshake, internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.signaling import (
    _LOST,
    _REJOIN,
    _REJOIN_WAY,
    SERVICE_KEY_PREFIX,
    CallAccepted,
    CallInvite,
    _ReportedPath,
    service_key,
)

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import INode

PREFIX: Final = "$direct"
RING: Final = "$direct.ring"
END: Final = "$direct.end"
_FRAMES: Final = "$direct.frames"
CHECK: Final = "$direct.check"
"""Asks another node whether it still has a leg. It is not passed on to the client."""
REJOIN_TIMEOUT_S: Final = 5.0
LOOKUP_TIMEOUT_S: Final = 3.0
"""How long a silent session can delay an invitation for a service that no other session offers."""
LOCATE_INTERVAL_S: Final = 5.0
"""How often a leg looks up the other session in the routing table, to notice that its node has failed."""
END_RETRY_S: Final = 1.0
END_ATTEMPTS_MAX: Final = 20
LOST_METADATA: Final = {"reason": "lost"}
"""Marks an end notification between nodes if the session was lost, rather than closed by its client."""
INVITED_SESSIONS_MAX: Final = 16
"""The maximum number of a user's sessions that one node invites to a call. The newest sessions are chosen."""
CALL_ID_BYTES_MAX: Final = 64
"""The number of bytes at the start of a forwarded body that are searched for the call ID."""


@attrs.define(eq=False)
class CallLeg:
    """One session's side of a call.

    ``peer_session_id`` is the remote session's ID, or '' until the call is accepted.
    """

    call_id: str
    session: Session
    peer_session_id: str = ""
    is_caller: bool = False
    results: int = 0
    """The number of hole punching results that the session has reported."""
    can_rejoin: bool = False
    """Whether both clients support ``$direct.rejoin``."""
    peer_user: str = ""
    path: _ReportedPath | Literal["unknown"] = "unknown"
    """What the client has reported. Like ``path_reason``, it is only displayed."""
    path_reason: str = ""
    relayed_bytes: int = 0
    """The size of the frames that the session has sent through this node."""


class CallLegRecord(msgspec.Struct, frozen=True):
    """An established ``CallLeg`` of a migrating session."""

    call_id: str
    peer_session_id: str
    is_caller: bool
    results: int
    can_rejoin: bool
    peer_user: str = ""
    path: _ReportedPath | Literal["unknown"] = "unknown"
    path_reason: str = ""


@implementer(ISignaling)
class SignalingService:
    """Manages a node's peer-to-peer calls. It is registered as a plugin so that it is notified when a session ends.

    ``servers()`` returns the node's own STUN addresses and whether it offers TURN.
    """

    name = "direct"

    def __init__(
        self,
        hub: Hub,
        node: INode,
        config: Direct,
        servers: Callable[[], tuple[tuple[str, ...], bool]],
        random_id: Callable[[], str],
    ) -> None:
        self.config = config
        self._hub = hub
        self._node = node
        self._servers = servers
        self._random_id = random_id
        self._calls: dict[str, dict[str, CallLeg]] = {}
        self._legs_by_session: dict[Session, dict[str, CallLeg]] = {}
        self._pending_rejoins: Counter[Session] = Counter()
        hub.system_procedure_guards[PREFIX] = lambda session, name: None
        hub.migrating_services[self.name] = self
        hub.on_client_left.append(self._leave_all)

    def __len__(self) -> int:
        return len(self._calls)

    async def call(
        self, caller: Session, user: str, session: str, device: str, details: CallInvite, skip: tuple[str, ...] = ()
    ) -> CallInvite:
        """Invite a user's clients, or one session, and return the first that accepts.

        ``details`` contains the fields that the caller supplied for the invitation: its application data (``info``) and
        the transports that it supports (``ways``). The sessions in ``skip`` are not invited. Raises ``RelayError``.
        """
        await _authorize_call(caller, user, session)
        self._check_session_limit(caller)

        leg = self._add_leg(self._random_id(), caller)
        realm = caller.realm.name
        leg.is_caller = True
        invite = _describe_session(caller, leg.call_id, details.ways)
        invite.info = details.info
        target = CallTarget(invite, user, session, device, Delegation.of(caller, "direct").patterns, skip)

        node_masks: list[NodeMask] = []
        try:
            node_masks = await self._find_callee_nodes(realm, target)
            if user and service_key(invite.info):
                target = await self._narrow_to_provider(node_masks, realm, target)
            attempts = self._invite_remotely(node_masks, realm, RING, target)
            local_attempt = start_coroutine(self._invite(realm, target))
            accepted = await first_accepted([local_attempt, *attempts], combined_error)
            self._require_local(caller)
            self._establish(leg, accepted.session, accepted.user, can_rejoin=_can_rejoin(details.ways, accepted.ways))
        finally:
            accepted_by = leg.peer_session_id if leg.call_id in self._legs_by_session.get(caller, ()) else ""
            self._end_local_legs(_end_message(leg.call_id), accepted_by)
            for node_mask in node_masks:
                self._call_remote(node_mask, realm, accepted_by, _end_message(leg.call_id)).addErrback(
                    _ignore_relay_error
                )
            if not leg.peer_session_id:
                self._remove_leg(leg)
        return self._with_local_servers(accepted)

    async def rejoin(self, sender: Session, user: str, session: str, device: str, call: str, key: str) -> CallInvite:
        """Restore a call with the client that recognizes ``call`` and ``key``, and describe its current session.

        If ``key`` names a service, describe the session that offers it, and set up no call.

        Raises:
            Gone: The other client has closed the call.
            Conflict: The call has failed on the other side.
            RelayError: The other client cannot be reached, or the call is no longer allowed.
        """
        await _authorize_call(sender, user, session)
        self._check_session_limit(sender, replaced_call=call)

        realm = sender.realm.name
        invite = _describe_session(sender, call, ())
        invite.info = key
        target = CallTarget(invite, user, session, device, Delegation.of(sender, "direct").patterns)

        self._pending_rejoins[sender] += 1
        try:
            node_masks = await self._find_callee_nodes(realm, target)
            accepted = await self._find_key_holder(node_masks, realm, target)
        finally:
            self._pending_rejoins[sender] -= 1
            if not self._pending_rejoins[sender]:
                del self._pending_rejoins[sender]

        if not key.startswith(SERVICE_KEY_PREFIX):
            self._add_rejoined_leg(call, sender, accepted)
        return self._with_local_servers(accepted)

    def forward(self, sender: Session, name: str, text: bytes, codec: int) -> Deferred[Any]:
        """Forward ``text``, which consists of a call ID, a space and a payload, to the other party of that call.

        Raises ``NoReceiver`` if the sender is not in that call. For other failures, the returned Deferred fails with a
        ``RelayError``.
        """
        leg = self.get_leg(sender, _parse_call_id(text))
        if name == _FRAMES:
            leg.relayed_bytes += len(text)
        message = Message(kinds.PUSH, name, text, kinds.RAW if codec == kinds.RAW else kinds.TEXT, sender=sender.sender)

        def peer_gone(failure: Failure) -> Failure:
            """Remove this side of the call if the other party no longer exists.

            A node that has failed cannot send an end notification, so the ``CallLeg`` would otherwise never be removed.
            """
            if failure.check(errors.NoReceiver):
                self._remove_leg(leg)
            return failure

        return self._send_to_session(sender.realm.name, leg.peer_session_id, message).addErrback(peer_gone)

    def describe(self, session: Session) -> CallInvite:
        """Return the description of ``session`` that the other party of a call would receive."""
        return self._with_local_servers(_describe_session(session, "", ()))

    def get_leg(self, session: Session, call: str) -> CallLeg:
        """Return the session's side of an established call. Raises ``NoReceiver``."""
        leg = self._legs_by_session.get(session, {}).get(call)
        if leg is None or not leg.peer_session_id:
            raise errors.NoReceiver(f"there is no call {call!r}: it has ended or has not been accepted yet")
        return leg

    def call_ids(self) -> Iterable[str]:
        """Return the IDs of the calls that have a local leg, including those that are still ringing."""
        return self._calls.keys()

    def established_legs(self, call: str) -> list[CallLeg]:
        """Return the local legs of a call that has been accepted."""
        return [leg for leg in self._calls.get(call, {}).values() if leg.peer_session_id]

    def leave(self, session: Session, call: str, *, is_lost: bool = False) -> None:
        """End one of the session's calls and notify the other party. ``is_lost`` is set if its session was lost."""
        leg = self._legs_by_session.get(session, {}).get(call)
        if leg is None:
            return
        self._remove_leg(leg)
        if leg.peer_session_id:
            end = _end_message(call, session)
            if is_lost:
                end.fields = {kinds.METADATA: LOST_METADATA}
            self._send_end(session.realm.name, leg.peer_session_id, end, END_ATTEMPTS_MAX)

    def session_ended(self, session: Session, text: str) -> None:
        """Report the remaining calls of a session that has ended as lost (plugin hook)."""
        self._leave_all(session, is_lost=True)

    def has_session(self, session: Session) -> bool:
        """Return whether a session is in any call."""
        return session in self._legs_by_session

    def export_session(self, session: Session) -> bytes:
        """Remove the legs of a session that is migrating to another node, and return the established ones."""
        records = []
        for leg in list(self._legs_by_session.get(session, {}).values()):
            self._remove_leg(leg)
            if leg.peer_session_id:
                record = CallLegRecord(
                    leg.call_id,
                    leg.peer_session_id,
                    leg.is_caller,
                    leg.results,
                    leg.can_rejoin,
                    leg.peer_user,
                    leg.path,
                    leg.path_reason,
                )
                records.append(record)
        return msgspec.json.encode(records) if records else b""

    def import_session(self, session: Session, state: bytes) -> None:
        """Restore the legs of a session that has migrated here. Those beyond ``calls_max`` are reported as lost."""
        for record in msgspec.json.decode(state, type=list[CallLegRecord]):
            leg = CallLeg(record.call_id, session, record.peer_session_id, record.is_caller, record.results)
            leg.path = record.path
            leg.path_reason = record.path_reason
            has_capacity = self._has_capacity_for(leg.call_id)
            self._index_leg(leg)
            if has_capacity:
                self._establish(leg, record.peer_session_id, record.peer_user, can_rejoin=record.can_rejoin)
            else:
                self.leave(session, leg.call_id, is_lost=True)
                self._notify_end(leg, is_lost=True)

    def pull(
        self, realm: str, session: str, message: Message, reply: Callable[[Message], object]
    ) -> Callable[[], None]:
        """Handle a signaling request from another node, and return a function that cancels it."""
        if message.name == RING:
            inviting = self._invite(realm, handshake.read(message, CallTarget))
            combine_errors = combined_error
        elif message.name == _REJOIN:
            inviting = self._invite_to_rejoin(realm, handshake.read(message, CallTarget))
            combine_errors = combined_rejoin_error
        else:
            self._deliver(session, msgspec.structs.replace(message, kind=kinds.PUSH, seq=0))
            reply(Message(kinds.REPLY))
            return lambda: None

        invitation = start_coroutine(inviting)
        invitation.addCallbacks(
            lambda invite: reply(handshake.write(kinds.REPLY, invite)),
            lambda failure: reply(error_message(combine_errors([failure.value]), 0)),
        )
        return invitation.cancel

    async def _narrow_to_provider(self, node_masks: list[NodeMask], realm: str, target: CallTarget) -> CallTarget:
        """Restrict an invitation for a service to the session that offers it, if one says so in time."""
        lookup = msgspec.structs.replace(target.ring, info=service_key(target.ring.info))
        try:
            provider = await self._find_key_holder(node_masks, realm, msgspec.structs.replace(target, ring=lookup))
        except errors.RelayError:
            return target  # The provider may be slow, or answer only the invitation itself.
        return msgspec.structs.replace(target, session=provider.session)

    async def _find_key_holder(self, node_masks: list[NodeMask], realm: str, target: CallTarget) -> CallInvite:
        """Send a rejoin request to the matching sessions on all nodes, and describe the first that knows its key."""
        attempts = self._invite_remotely(node_masks, realm, _REJOIN, target)
        local_attempt = start_coroutine(self._invite_to_rejoin(realm, target))
        return await first_accepted([local_attempt, *attempts], combined_rejoin_error)

    # --- this node's sessions -------------------------------------------------------------------------------------

    async def _invite(self, realm: str, target: CallTarget) -> CallInvite:
        """Invite the matching local sessions, and return a description of the first that accepts."""
        call = target.ring.call
        message = handshake.write(kinds.PULL, self._with_local_servers(target.ring), name=RING)

        async def invite_leg(leg: CallLeg) -> CallInvite:
            reply = await self._node.pull_session(leg.session, message, self.config.ring_s)
            path_types = handshake.read(reply, CallAccepted).ways if reply.body.startswith(b"{") else ()
            self._require_local(leg.session)
            # The leg is established now, because the client's very next frame may use the call.
            can_rejoin = _can_rejoin(target.ring.ways, path_types)
            self._establish(leg, target.ring.session, target.ring.user, can_rejoin=can_rejoin)
            return _describe_session(leg.session, call, path_types)

        sessions = eligible_sessions(self._hub, realm, target)[:INVITED_SESSIONS_MAX]
        legs = [self._add_leg(call, session) for session in sessions]
        try:
            return await first_accepted([start_coroutine(invite_leg(leg)) for leg in legs], combined_error)
        finally:
            for leg in legs:
                if not leg.peer_session_id:
                    self._remove_leg(leg)
                    self._notify_end(leg)

    async def _invite_to_rejoin(self, realm: str, target: CallTarget) -> CallInvite:
        """Ask the matching local sessions whether their client is in the call, and describe the one that is."""
        call = target.ring.call
        message = handshake.write(kinds.PULL, self._with_local_servers(target.ring), name=_REJOIN)
        is_lookup = target.ring.info.startswith(SERVICE_KEY_PREFIX)

        async def invite_session(session: Session) -> CallInvite:
            await self._node.pull_session(session, message, LOOKUP_TIMEOUT_S if is_lookup else REJOIN_TIMEOUT_S)
            if not is_lookup:
                self._add_rejoined_leg(call, session, target.ring)
            return _describe_session(session, call, ())

        sessions = eligible_sessions(self._hub, realm, target)
        attempts = [start_coroutine(invite_session(session)) for session in sessions]
        return await first_accepted(attempts, combined_rejoin_error)

    def _deliver(self, session: str, message: Message) -> None:
        """Handle a message from the other party for the local ``session``. Raises ``RelayError``."""
        call = _parse_call_id(message.body)
        leg = self._calls.get(call, {}).get(session)
        if leg is None and message.sender is not None and self._is_migrating(session):
            raise errors.Unavailable("the other side's session is migrating; try again")
        if message.name == END:
            self._end_local_legs(message, session)
            return

        if leg is None or message.sender is None or leg.peer_session_id != message.sender.session:
            raise errors.NoReceiver(f"there is no call {call!r}: the other side has left")
        if message.name != CHECK:
            self._node.push_session(leg.session, message)

    def _is_migrating(self, session_id: str) -> bool:
        session = self._hub.sessions.get(session_id)
        if session is not None:
            return session.migration is not None
        return self._hub.migrations is not None and session_id in self._hub.migrations.departed

    def _require_local(self, session: Session) -> None:
        if self._hub.sessions.get(session.id) is not session:
            raise errors.Unavailable("a session has ended or migrated while the call was being set up; try again")

    def _check_session_limit(self, session: Session, replaced_call: str = "") -> None:
        limit = self.config.calls_per_session_max
        legs = [leg for leg in self._legs_by_session.get(session, {}).values() if leg.call_id != replaced_call]
        call_count = sum(1 for leg in legs if leg.is_caller or leg.peer_session_id)
        if call_count + self._pending_rejoins[session] >= limit:
            raise errors.LimitExceeded(f"at most {limit} calls per session (direct.calls_per_session_max)")

    def _leave_all(self, session: Session, *, is_lost: bool = False) -> None:
        for call in list(self._legs_by_session.get(session, ())):
            self.leave(session, call, is_lost=is_lost)

    def _end_local_legs(self, end: Message, accepted_by: str) -> None:
        """Handle another node's notification that a call has ended.

        If ``end`` has a sender, that session has left the call, so the call is ended for the other participant.
        Otherwise, the invitation is over, and the call is ended for every invited session except ``accepted_by``, the
        one that accepted.
        """
        for leg in list(self._calls.get(end.body.decode(), {}).values()):
            if end.sender is None:
                has_ended = not leg.is_caller and leg.session.id != accepted_by
            else:
                has_ended = leg.peer_session_id == end.sender.session
            if has_ended:
                self._remove_leg(leg)
                self._notify_end(leg, is_lost=end.get(kinds.METADATA) == LOST_METADATA)

    def _notify_end(self, leg: CallLeg, *, is_lost: bool = False) -> None:
        end = _end_message(leg.call_id)
        if is_lost:
            end.body += b" " + _LOST
        if not leg.session.ended:
            self._node.push_session(leg.session, end)

    def _with_local_servers(self, invite: CallInvite) -> CallInvite:
        """Add this node's STUN and TURN details to an invitation for a local client."""
        stun, turn = self._servers()
        address = invite.address if self.config.guess_ports else ""
        return msgspec.structs.replace(invite, stun=(*self.config.ice_servers, *stun), turn=turn, address=address)

    def _add_leg(self, call: str, session: Session) -> CallLeg:
        if not self._has_capacity_for(call):
            text = f"the node's limit of {self.config.calls_max} calls is reached (direct.calls_max)"
            raise errors.LimitExceeded(text, temporary=True)
        leg = CallLeg(call, session)
        self._index_leg(leg)
        return leg

    def _add_rejoined_leg(self, call: str, session: Session, peer: CallInvite) -> None:
        self._require_local(session)
        self._establish(self._add_leg(call, session), peer.session, peer.user, can_rejoin=True)

    def _has_capacity_for(self, call: str) -> bool:
        return call in self._calls or len(self._calls) < self.config.calls_max

    def _index_leg(self, leg: CallLeg) -> None:
        if self._hub.migrations is not None:
            self._hub.migrations.locations.announce(leg.session)
        self._calls.setdefault(leg.call_id, {})[leg.session.id] = leg
        self._legs_by_session.setdefault(leg.session, {})[leg.call_id] = leg

    def _is_current(self, leg: CallLeg) -> bool:
        """Return False if the leg has been removed, or replaced by a rejoin."""
        return self._calls.get(leg.call_id, {}).get(leg.session.id) is leg

    def _establish(self, leg: CallLeg, peer_session_id: str, peer_user: str, *, can_rejoin: bool) -> None:
        leg.peer_user = peer_user
        leg.peer_session_id = peer_session_id
        leg.can_rejoin = can_rejoin
        # For clients that cannot rejoin, a brief loss of the link between the nodes would end an idle call.
        if can_rejoin and self._hub.remote_nodes is not None:
            self._schedule_peer_check(leg, confirmed_nodes=[])

    def _remove_leg(self, leg: CallLeg) -> None:
        if not self._is_current(leg):
            return

        call_legs = self._calls.get(leg.call_id, {})
        if call_legs.pop(leg.session.id, None) and not call_legs:
            del self._calls[leg.call_id]

        session_legs = self._legs_by_session.get(leg.session, {})
        if session_legs.pop(leg.call_id, None) and not session_legs:
            del self._legs_by_session[leg.session]

    # --- other nodes ----------------------------------------------------------------------------------------------

    def _schedule_peer_check(self, leg: CallLeg, confirmed_nodes: list[NodeMask]) -> None:
        self._hub.wheel.call_later(LOCATE_INTERVAL_S, lambda: self._check_peer(leg, confirmed_nodes))

    def _check_peer(self, leg: CallLeg, confirmed_nodes: list[NodeMask]) -> None:
        """Report a call as lost if its other leg has vanished. A node that crashes sends no end notification.

        No request is sent while the other session stays on the node that last confirmed the leg.
        """
        if not self._is_current(leg):
            return
        realm = leg.session.realm.name
        nodes = self._find_nodes(realm, Target(internode.SESSION, leg.peer_session_id))
        if nodes and nodes == confirmed_nodes:
            self._schedule_peer_check(leg, confirmed_nodes)
            return

        def failed(failure: Failure) -> None:
            failure.trap(errors.RelayError)
            if failure.check(errors.NoReceiver) and self._is_current(leg):
                self._remove_leg(leg)
                self._notify_end(leg, is_lost=True)
            else:
                self._schedule_peer_check(leg, confirmed_nodes=[])

        check = Message(kinds.PUSH, CHECK, leg.call_id.encode(), kinds.TEXT, sender=leg.session.sender)
        response = self._send_to_session(realm, leg.peer_session_id, check)
        response.addCallbacks(lambda _: self._schedule_peer_check(leg, nodes), failed)

    def _send_end(self, realm: str, session: str, end: Message, attempts_left: int) -> None:
        """Send an end notification, and repeat it while ``session`` is migrating or its node does not respond."""

        def retry(failure: Failure) -> None:
            failure.trap(errors.RelayError)
            if attempts_left > 1:
                self._hub.wheel.call_later(END_RETRY_S, lambda: self._send_end(realm, session, end, attempts_left - 1))

        self._send_to_session(realm, session, end).addErrback(retry)

    def _send_to_session(self, realm: str, session: str, message: Message) -> Deferred[Any]:
        """Pass ``message`` to ``_deliver`` on the node that hosts ``session``."""
        node_masks = self._find_nodes(realm, Target(internode.SESSION, session))
        if node_masks:
            return self._call_remote(node_masks[0], realm, session, message)
        return execute(self._deliver, session, message)

    async def _find_callee_nodes(self, realm: str, target: CallTarget) -> list[NodeMask]:
        peers = self._hub.remote_nodes
        if peers is None or target.session in self._hub.sessions:
            return []
        if target.session:
            hosts = await peers.locate(realm, Target(internode.SESSION, target.session))
            return self._find_nodes(realm, Target(internode.DIRECT, node=hosts.known or hosts.possible))
        hosts = await peers.locate(realm, Target(internode.USER, target.user))
        return self._find_nodes(realm, Target(internode.DIRECT, node=hosts.possible))

    def _invite_remotely(
        self, node_masks: list[NodeMask], realm: str, procedure: str, target: CallTarget
    ) -> list[Deferred[CallInvite]]:
        request = Message(kinds.PULL, procedure, msgspec.json.encode(target), kinds.JSON)
        return [
            self._call_remote(node_mask, realm, "", request).addCallback(handshake.read, CallInvite)
            for node_mask in node_masks
        ]

    def _find_nodes(self, realm: str, target: Target) -> list[NodeMask]:
        """Return the remote nodes that host ``target``.

        The routing layer assigns each node one bit of a bitmask, so each node is returned as an integer with that bit
        set.
        """
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None:
            return []
        if target.what == internode.SESSION and target.name in self._hub.sessions:
            return []
        node_mask = remote_nodes.find_known(realm, target)
        return [1 << bit for bit in range(node_mask.bit_length()) if node_mask >> bit & 1]

    def _call_remote(self, node_mask: NodeMask, realm: str, session: str, message: Message) -> Deferred[Message]:
        """Send a signaling request to the ``pull`` method of another node."""
        remote_nodes = self._hub.remote_nodes
        assert remote_nodes is not None
        result: Deferred[Message] = Deferred(lambda _: cancel())
        if not remote_nodes.find_known(realm, Target(internode.DIRECT, node=node_mask)):
            result.errback(errors.Unavailable(_NODE_LOST))
            return result

        def on_reply(reply: Message | None) -> None:
            if result.called:
                return
            if reply is None:
                result.errback(errors.Unavailable(_NODE_LOST))
            elif reply.kind == kinds.REPLY:
                result.callback(reply)
            else:
                result.errback(error_of(reply))

        request = msgspec.structs.replace(message, kind=kinds.PULL)
        target = Target(internode.DIRECT, session_id=session)
        cancel = remote_nodes.send_call(node_mask, realm, target, request, None, on_reply)
        return result


_NODE_LOST: Final = "the connection to the other side's node was lost"


async def _authorize_call(caller: Session, user: str, session: str) -> None:
    if bool(user) == bool(session):
        raise errors.BadBody("a call needs one of user and session")
    if user:
        await authorize_async(caller, "direct", "user", user)
    else:
        await consult_authorizer(caller, "direct", "session", session)  # its node checks the permissions


def _can_rejoin(caller_ways: tuple[str, ...], callee_ways: tuple[str, ...]) -> bool:
    return _REJOIN_WAY in caller_ways and _REJOIN_WAY in callee_ways


def _describe_session(session: Session, call: str, path_types: tuple[str, ...]) -> CallInvite:
    address = "" if session.peer is None else session.peer.address
    return CallInvite(
        call, session.id, session.user, session.device, ways=path_types, address=address.removeprefix("::ffff:")
    )


def _parse_call_id(text: bytes) -> str:
    return text[:CALL_ID_BYTES_MAX].partition(b" ")[0].decode("ascii", "replace")


def _end_message(call: str, leaving: Session | None = None) -> Message:
    return Message(kinds.PUSH, END, call.encode(), kinds.TEXT, sender=None if leaving is None else leaving.sender)


def _ignore_relay_error(failure: Failure) -> None:
    """Ignore an error that occurred while notifying another node that a call has ended.

    That node will learn that the call has ended the next time its participant sends something.
    """
    failure.trap(errors.RelayError)
