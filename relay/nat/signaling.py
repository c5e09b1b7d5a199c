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
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Final

import attrs
import msgspec
from twisted.internet.defer import Deferred, execute
from twisted.python.failure import Failure
from zope.interface import implementer

from relay import errors
from relay.config.direct import Direct
from relay.core.authorization import Delegation, authorize_async, consult_authorizer, session_may
from relay.core.hub import error_message
from relay.core.rpc.pending_calls import error_of
from relay.interfaces import ISignaling
from relay.util.node_ids import NodeMask
from relay.wire import handshake, internode, kinds
from relay.wire.internode import Target
from relay.wire.message import Message
from relay.wire.signaling import CallAccepted, CallInvite

if TYPE_CHECKING:
    from relay.core.hub import Hub
    from relay.core.sessions.session import Session
    from relay.interfaces import INode

PREFIX: Final = "$direct"
RING: Final = "$direct.ring"
END: Final = "$direct.end"
INVITED_SESSIONS_MAX: Final = 16
"""The maximum number of a user's sessions that one node invites to a call. The newest sessions are chosen."""
CALL_ID_BYTES_MAX: Final = 64
"""The number of bytes at the start of a forwarded body that are searched for the call ID."""


class CallTarget(msgspec.Struct, frozen=True):
    """The intended callee of a call.

    ``ring`` is the invitation to send. ``may`` contains patterns for the users that the caller is permitted to call
    (its ``direct`` permission).
    """

    ring: CallInvite
    user: str
    session: str
    device: str
    may: tuple[str, ...]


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
        hub.system_procedure_guards[PREFIX] = lambda session, name: None

    def __len__(self) -> int:
        return len(self._calls)

    async def call(self, caller: Session, user: str, session: str, device: str, details: CallInvite) -> CallInvite:
        """Invite a user's clients, or one session, and return the first that accepts.

        ``details`` contains the fields that the caller supplied for the invitation: its application data (``info``) and
        the transports that it supports (``ways``). Raises ``RelayError``.
        """
        if bool(user) == bool(session):
            raise errors.BadBody("$direct.call needs one of user and session")
        if user:
            await authorize_async(caller, "direct", "user", user)
        else:
            await consult_authorizer(caller, "direct", "session", session)  # its node checks the permissions
        limit = self.config.calls_per_session_max
        own_legs = self._legs_by_session.get(caller, {}).values()
        if sum(1 for leg in own_legs if leg.is_caller or leg.peer_session_id) >= limit:
            raise errors.LimitExceeded(f"at most {limit} calls per session (direct.calls_per_session_max)")

        leg = self._add_leg(self._random_id(), caller)
        realm = caller.realm.name
        leg.is_caller = True
        invite = _describe_session(caller, leg.call_id, details.ways)
        invite.info = details.info
        target = CallTarget(invite, user, session, device, Delegation.of(caller, "direct").patterns)

        node_masks = self._find_nodes(
            realm, Target(internode.SESSION, session) if session else Target(internode.USER, user)
        )
        request = Message(kinds.PULL, RING, msgspec.json.encode(target), kinds.JSON)
        attempts = [
            self._call_remote(node_mask, realm, "", request).addCallback(handshake.read, CallInvite)
            for node_mask in node_masks
        ]

        try:
            accepted = await _first_accepted([Deferred.fromCoroutine(self._invite(realm, target)), *attempts])
            leg.peer_session_id = accepted.session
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

    def forward(self, sender: Session, name: str, text: bytes, codec: int) -> Deferred[Any]:
        """Forward ``text``, which consists of a call ID, a space and a payload, to the other party of that call.

        Raises ``NoReceiver`` if the sender is not in that call. For other failures, the returned Deferred fails with a
        ``RelayError``.
        """
        leg = self.get_leg(sender, _parse_call_id(text))
        message = Message(kinds.PUSH, name, text, kinds.RAW if codec == kinds.RAW else kinds.TEXT, sender=sender.sender)

        def peer_gone(failure: Failure) -> Failure:
            """Remove this side of the call if the other party no longer exists.

            A node that has failed cannot send an end notification, so the ``CallLeg`` would otherwise never be removed.
            """
            if failure.check(errors.NoReceiver):
                self._remove_leg(leg)
            return failure

        if leg.peer_session_id not in self._calls[leg.call_id]:
            for node_mask in self._find_nodes(sender.realm.name, Target(internode.SESSION, leg.peer_session_id)):
                return self._call_remote(node_mask, sender.realm.name, leg.peer_session_id, message).addErrback(
                    peer_gone
                )
        return execute(self._deliver, leg.peer_session_id, message).addErrback(peer_gone)

    def describe(self, session: Session) -> CallInvite:
        """Return the description of ``session`` that the other party of a call would receive."""
        return self._with_local_servers(_describe_session(session, "", ()))

    def get_leg(self, session: Session, call: str) -> CallLeg:
        """Return the session's side of an established call. Raises ``NoReceiver``."""
        leg = self._legs_by_session.get(session, {}).get(call)
        if leg is None or not leg.peer_session_id:
            raise errors.NoReceiver(f"there is no call {call!r}: it has ended or has not been accepted yet")
        return leg

    def leave(self, session: Session, call: str) -> None:
        """End one of the session's calls and notify the other party."""
        leg = self._legs_by_session.get(session, {}).get(call)
        if leg is None:
            return
        self._remove_leg(leg)
        if leg.peer_session_id:
            realm = session.realm.name
            end = _end_message(call, session)
            self._end_local_legs(end, "")
            for node_mask in self._find_nodes(realm, Target(internode.SESSION, leg.peer_session_id)):
                self._call_remote(node_mask, realm, "", end).addErrback(_ignore_relay_error)

    def session_ended(self, session: Session, text: str) -> None:
        """End all calls of a session that has ended (plugin hook)."""
        for call in list(self._legs_by_session.get(session, ())):
            self.leave(session, call)

    def pull(
        self, realm: str, session: str, message: Message, reply: Callable[[Message], object]
    ) -> Callable[[], None]:
        """Handle a signaling request from another node, and return a function that cancels it."""
        if message.name == RING:
            invitation = Deferred.fromCoroutine(self._invite(realm, handshake.read(message, CallTarget)))
            invitation.addCallbacks(
                lambda invite: reply(handshake.write(kinds.REPLY, invite)),
                lambda failure: reply(error_message(_combined_error([failure.value]), 0)),
            )
            return invitation.cancel
        if message.name == END:
            self._end_local_legs(message, session)
        else:
            self._deliver(session, msgspec.structs.replace(message, kind=kinds.PUSH, seq=0))
        reply(Message(kinds.REPLY))
        return lambda: None

    # --- this node's sessions -------------------------------------------------------------------------------------

    async def _invite(self, realm: str, target: CallTarget) -> CallInvite:
        """Invite the matching local sessions, and return a description of the first that accepts."""
        call = target.ring.call
        message = handshake.write(kinds.PULL, self._with_local_servers(target.ring), name=RING)

        async def invite_leg(leg: CallLeg) -> CallInvite:
            reply = await self._node.pull_session(leg.session, message, self.config.ring_s)
            path_types = handshake.read(reply, CallAccepted).ways if reply.body.startswith(b"{") else ()
            leg.peer_session_id = target.ring.session  # set now, because its very next frame may use the call
            return _describe_session(leg.session, call, path_types)

        legs = [self._add_leg(call, session) for session in _eligible_sessions(self._hub, realm, target)]
        try:
            return await _first_accepted([Deferred.fromCoroutine(invite_leg(leg)) for leg in legs])
        finally:
            for leg in legs:
                if not leg.peer_session_id:
                    self._remove_leg(leg)
                    self._notify_end(leg)

    def _deliver(self, session: str, message: Message) -> None:
        call = _parse_call_id(message.body)
        leg = self._calls.get(call, {}).get(session)
        if leg is None or message.sender is None or leg.peer_session_id != message.sender.session:
            raise errors.NoReceiver(f"there is no call {call!r}: the other side has left")
        self._node.push_session(leg.session, message)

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
                self._notify_end(leg)

    def _notify_end(self, leg: CallLeg) -> None:
        if not leg.session.ended:
            self._node.push_session(leg.session, _end_message(leg.call_id))

    def _with_local_servers(self, invite: CallInvite) -> CallInvite:
        """Add this node's STUN and TURN details to an invitation for a local client."""
        stun, turn = self._servers()
        address = invite.address if self.config.guess_ports else ""
        return msgspec.structs.replace(invite, stun=(*self.config.ice_servers, *stun), turn=turn, address=address)

    def _add_leg(self, call: str, session: Session) -> CallLeg:
        if call not in self._calls and len(self._calls) >= self.config.calls_max:
            text = f"the node's limit of {self.config.calls_max} calls is reached (direct.calls_max)"
            raise errors.LimitExceeded(text, temporary=True)
        leg = self._calls.setdefault(call, {})[session.id] = CallLeg(call, session)
        self._legs_by_session.setdefault(session, {})[call] = leg
        return leg

    def _remove_leg(self, leg: CallLeg) -> None:
        call_legs = self._calls.get(leg.call_id, {})
        if call_legs.pop(leg.session.id, None) and not call_legs:
            del self._calls[leg.call_id]

        session_legs = self._legs_by_session.get(leg.session, {})
        if session_legs.pop(leg.call_id, None) and not session_legs:
            del self._legs_by_session[leg.session]

    # --- other nodes ----------------------------------------------------------------------------------------------

    def _find_nodes(self, realm: str, target: Target) -> list[NodeMask]:
        """Return the remote nodes that host ``target``.

        The routing layer assigns each node one bit of a bitmask, so each node is returned as an integer with that bit
        set.
        """
        remote_nodes = self._hub.remote_nodes
        if remote_nodes is None or not remote_nodes.knows(internode.CALLS):
            return []
        if target.what == internode.SESSION and target.name in self._hub.sessions:
            return []
        node_mask = remote_nodes.find(realm, target)
        return [1 << bit for bit in range(node_mask.bit_length()) if node_mask >> bit & 1]

    def _call_remote(self, node_mask: NodeMask, realm: str, session: str, message: Message) -> Deferred[Message]:
        """Send a signaling request to the ``pull`` method of another node."""
        remote_nodes = self._hub.remote_nodes
        assert remote_nodes is not None
        result: Deferred[Message] = Deferred(lambda _: cancel())
        if not remote_nodes.find(realm, Target(internode.DIRECT, node=node_mask)):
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
        cancel = remote_nodes.pull(node_mask, realm, Target.for_signaling(session), request, None, on_reply)
        return result


_NODE_LOST: Final = "the connection to the other side's node was lost"


def _describe_session(session: Session, call: str, path_types: tuple[str, ...]) -> CallInvite:
    address = "" if session.peer is None else session.peer.address
    return CallInvite(
        call, session.id, session.user, session.device, ways=path_types, address=address.removeprefix("::ffff:")
    )


def _eligible_sessions(hub: Hub, realm: str, target: CallTarget) -> list[Session]:
    """Return the local sessions to invite, newest first. Raises ``Denied`` or ``NoReceiver``."""
    local_realm = hub.realms.get(realm)
    caller = target.ring
    if local_realm is None or target.session:
        candidates = [hub.sessions.get(target.session)]
    else:
        candidates = list(local_realm.users.get(target.user, ()))

    connected = [
        session
        for session in reversed(candidates)
        if session is not None
        and session.realm is local_realm
        and session.peer is not None
        and session.id != caller.session
        and target.device in ("", session.device)
    ]
    if target.session and connected:
        Delegation("direct", target.may, caller.user).require_session(target.session, connected[0])
    if not connected:
        description = f"user {target.user}" if target.user else f"session {target.session}"
        raise errors.NoReceiver(f"{description} is not connected")

    permitted = [
        session for session in connected if session_may(session, "direct", "user", caller.user or caller.session)
    ]
    if not permitted:
        raise errors.Denied("the other side has no permission `direct` for this user")
    return permitted[:INVITED_SESSIONS_MAX]


async def _first_accepted(attempts: list[Deferred[CallInvite]]) -> CallInvite:
    """Return the first acceptance and cancel the other invitations. Raise one combined error if all fail."""
    accepted: Deferred[CallInvite] = Deferred()
    refusals: list[BaseException | None] = []

    def refused(failure: Failure) -> None:
        refusals.append(failure.value)
        if len(refusals) == len(attempts) and not accepted.called:
            accepted.errback(_combined_error(refusals))

    for attempt in attempts:
        attempt.addCallbacks(lambda invite: None if accepted.called else accepted.callback(invite), refused)
    try:
        return await accepted
    finally:
        for attempt in attempts:
            attempt.cancel()


def _combined_error(refusals: list[BaseException | None]) -> errors.RelayError:
    """Combine the errors from all of a user's clients into one."""
    relay_errors = [error for error in refusals if isinstance(error, errors.RelayError)]
    rejections = [error for error in relay_errors if not isinstance(error, errors.NoReceiver)]
    if relay_errors and not rejections:
        return relay_errors[0]
    if rejections and all(isinstance(error, errors.NoProvider) for error in rejections):
        return errors.Refused("none of the user's clients accepts direct connections")
    if any(isinstance(error, errors.DeadlineExceeded) for error in rejections):
        return errors.Refused("no client accepted the call in time", temporary=True)
    reportable = (errors.Refused, errors.Denied, errors.LimitExceeded, errors.Unavailable)
    for error in rejections:
        if isinstance(error, reportable):
            return error
    return errors.Refused("the call was declined")


def _parse_call_id(text: bytes) -> str:
    return text[:CALL_ID_BYTES_MAX].partition(b" ")[0].decode("ascii", "replace")


def _end_message(call: str, leaving: Session | None = None) -> Message:
    return Message(kinds.PUSH, END, call.encode(), kinds.TEXT, sender=None if leaving is None else leaving.sender)


def _ignore_relay_error(failure: Failure) -> None:
    """Ignore an error that occurred while notifying another node that a call has ended.

    That node will learn that the call has ended the next time its participant sends something.
    """
    failure.trap(errors.RelayError)
