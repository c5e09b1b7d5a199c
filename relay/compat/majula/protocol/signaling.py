"""Majula's signaling server, through which nodes set up direct connections.

In this module, a *node* is a member of a Majula network (docs/integrations/majula.md) that connects to relay as a
client.

Connection requests are mapped to relay's own signaling calls (see ``docs/reference/service-protocols.md``).

    requesting node                           the core                        target node
    register ───────────────────────────────▶ hello: its ID is the user
    request_kcp_connection ─▶ $direct.call ─▶ $direct.ring ─────────────────▶ request_kcp_connection
    kcp_connection_response ◀─ push ◀──────── accepted, then $direct.signal ◀─ kcp_connection_response
                                              $direct.end

As a result, a response reaches only the node that sent the request. The ``from`` field is always the sender's
registered ID, whatever the sender puts there. UDP address discovery is in ``address_echo``.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from datetime import UTC, datetime
from typing import Annotated, Any, Final, NamedTuple

import attrs
import msgspec
from msgspec import Meta

from relay import errors
from relay.compat.majula.protocol.frames import DECODE_ERRORS
from relay.compat.majula.protocol.login import Admit, check_id
from relay.dialects.base import DialectProtocol, DialectScheduler, ListenerSettings, SharedEncoding
from relay.dialects.length_prefixed import NO_MESSAGES, RESPONSE_KINDS, error_text, hello
from relay.dialects.registry import SIGNALING
from relay.wire import kinds
from relay.wire.handshake import Goodbye, Login, read, write
from relay.wire.message import Message
from relay.wire.signaling import CallAccepted, CallInvite

NAME: Final = SIGNALING
"""The name of this protocol, which is also used as the device name of its sessions.

A Majula node may have the same ID as a client. The device name keeps their sessions from replacing each other.
"""
PATH_TYPE: Final = "majula"
SERVER: Final = "server"
RESPONSE: Final = "kcp_connection_response"
REQUEST: Final = "request_kcp_connection"
NOT_FOUND: Final = "target node not found"
HEARTBEAT_SEQ: Final = 1
REREGISTER_SEQ: Final = 2
"""The sequence number of the ping that stands for a repeated registration. A heartbeat's ping has ``HEARTBEAT_SEQ``.

When a node sends a heartbeat or repeats its registration, this module pings the core, and responds to the node only
when the core has answered. This keeps the response in order with the connection's other output. The ping's sequence
number shows which of the two responses to send.
"""

Text = Annotated[str, Meta(max_length=255)]


class _Frame(msgspec.Struct):
    type: str
    to: Text = ""
    data: dict[str, Any] | None = None


class _Register(msgspec.Struct):
    node_id: str
    name: Text = ""


class _Info(msgspec.Struct):
    """The data that a call invitation carries in addition to the caller."""

    invoke_id: Text | int


class _Request(_Info):
    to_node_id: Text


class _Response(_Info):
    from_node_id: Text = ""
    to_node_id: Text = ""
    public_addr: Text = ""
    success: bool = False
    error_msg: Annotated[str, Meta(max_length=1024)] = ""


@attrs.define
class _PendingRequest:
    """A pending connection request. ``call`` and ``accepted_s`` are set when the target accepts it."""

    seq: int
    call: str = ""
    accepted_s: float = 0.0


class RequestKey(NamedTuple):
    """Identifies a connection request: the other node's ID, and the ID that the requester gave it."""

    node: str
    invoke_id: str | int


class Signaling(DialectProtocol):
    """The protocol state of one node's connection to the signaling server.

    ``seen(realm, id, name)`` is called whenever the node shows that it is alive. The core limits the number of pending
    requests and invitations.
    """

    name = NAME
    text = True

    def __init__(self, setting: ListenerSettings, admit: Admit, seen: Callable[[str, str, str], None]) -> None:
        super().__init__(setting)
        self._admit = admit
        self._on_activity = seen
        self._scheduler: DialectScheduler
        self._registration: _Register | None = None
        self._welcomed = self._is_timer_running = False
        self._seq = 0
        self._pending: dict[RequestKey, _PendingRequest] = {}
        self._invites: dict[int, tuple[RequestKey, str]] = {}
        """Maps the seq of each invitation to the requester's key and the call ID."""

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        self._scheduler = turns
        return NO_MESSAGES

    def receive(self, data: bytes) -> Iterable[Message]:
        try:
            return self._handle_frame(msgspec.json.decode(data, type=_Frame))
        except DECODE_ERRORS as error:
            self.failed = errors.RemoteProtocolError(f"the message cannot be read: {error}")
        except errors.RelayError as error:
            self._write("register_response", SERVER, {"status": "error", "error": str(error)})
            self.failed = errors.RemoteProtocolError(str(error))
        return NO_MESSAGES

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        message = shared.message
        if message.kind in RESPONSE_KINDS:
            self._handle_response(message)
        elif message.kind == kinds.PULL:
            self._handle_invite(message)
        elif message.kind == kinds.CANCEL:
            self._invites.pop(message.seq, None)
        elif message.kind == kinds.PUSH:
            self._handle_signal(message)
        elif message.kind == kinds.PING:
            self.line.ping()
        elif message.kind in (kinds.WELCOME, kinds.PONG):
            self._welcomed = True
            self.ponged()
            if message.seq == HEARTBEAT_SEQ:
                self._write("heartbeat_response", SERVER, {"timestamp": int(self.setting.wall())})
            else:
                self._write("register_response", SERVER, {"status": "success"})
        elif message.kind == kinds.GOODBYE and self.refused is not None:
            self._write("register_response", SERVER, {"status": "error", "error": str(self.refused)})

    def can_receive(self, message: Message) -> bool:
        return message.kind == kinds.PULL or message.name.startswith("$direct.")

    def ponged(self) -> None:
        if self._welcomed and self._registration is not None:
            self._on_activity(self.identity.realm, self._registration.node_id, self._registration.name)

    def closed(self) -> None:
        self.ponged()

    # --- from the node ----------------------------------------------------------------------------------------------

    def _handle_frame(self, frame: _Frame) -> Iterable[Message]:
        if frame.type == "register":
            return (self._register(msgspec.convert(frame.data, _Register)),)
        if self._registration is None:
            raise errors.Unauthenticated("register is expected first")

        if frame.type == "heartbeat":
            return (Message(kinds.PING, seq=HEARTBEAT_SEQ),)
        if frame.type == "disconnect":
            return (write(kinds.GOODBYE, Goodbye(kinds.NORMAL)),)
        if frame.type == REQUEST:
            return self._start_request(msgspec.convert(frame.data, _Request))
        if frame.type == RESPONSE:
            return self._accept_invite(msgspec.convert(frame.data, _Response), frame.to)
        return NO_MESSAGES

    def _register(self, content: _Register) -> Message:
        if self._registration is not None:
            if content.node_id != self._registration.node_id:
                raise errors.Conflict(f"this connection is already registered as node {self._registration.node_id}")
            return Message(kinds.PING, seq=REREGISTER_SEQ)

        check_id(content.node_id, "node_id")
        self.identity, token = self._admit(content.node_id)
        self._registration = content
        return hello(Login(user=content.node_id, device=NAME, token=token, client=content.name))

    def _start_request(self, content: _Request) -> Iterable[Message]:
        key = RequestKey(content.to_node_id, content.invoke_id)
        if key in self._pending:
            return NO_MESSAGES  # A duplicate: one response answers both requests.

        body = {"user": content.to_node_id, "device": NAME, "ways": [PATH_TYPE], "info": _Info(content.invoke_id)}
        pull = self._build_call("$direct.call", msgspec.json.encode(body), kinds.JSON)
        self._pending[key] = _PendingRequest(pull.seq)
        return (pull,)

    def _accept_invite(self, content: _Response, to: str) -> Iterable[Message]:
        """Answer a call invitation.

        The invitation is looked up by the ``invoke_id`` in the node's response. The requester's node ID is compared
        only if several invitations have the same ``invoke_id``.
        """
        requesters = {seq: key.node for seq, (key, _) in self._invites.items() if key.invoke_id == content.invoke_id}
        if len(requesters) > 1:
            named_nodes = (content.from_node_id, content.to_node_id, to)
            requesters = {seq: node for seq, node in requesters.items() if node in named_nodes}
        if not requesters:
            return NO_MESSAGES

        seq = next(iter(requesters))
        _, call = self._invites.pop(seq)
        signal = b"%b %b" % (call.encode(), msgspec.json.encode(content))
        return (
            write(kinds.REPLY, CallAccepted((PATH_TYPE,)), seq),
            self._build_call("$direct.signal", signal, kinds.TEXT),
            self._build_call("$direct.end", call.encode(), kinds.TEXT),
        )

    # --- from the core ----------------------------------------------------------------------------------------------

    def _handle_invite(self, pull: Message) -> None:
        assert self._registration is not None
        try:
            invite = read(pull, CallInvite) if pull.name == "$direct.ring" else CallInvite("", "")
            info = msgspec.convert(invite.info, _Info) if PATH_TYPE in invite.ways else None
        except errors.BadBody, msgspec.ValidationError:
            info = None
        if info is None:
            error_message = f"a Majula node accepts only $direct.call with the way {PATH_TYPE} and an invoke_id"
            fields = {kinds.ERROR_CODE: errors.NoProvider.code, kinds.OUTCOME: "not_done"}
            self._scheduler.tell(Message(kinds.ERROR, "", error_message.encode(), kinds.TEXT, 0, pull.seq, fields))
            return

        caller = invite.user or invite.session
        self._invites[pull.seq] = RequestKey(caller, info.invoke_id), invite.call
        data = {"from_node_id": caller, "to_node_id": self._registration.node_id, "invoke_id": info.invoke_id}
        self._write(REQUEST, caller, data)

    def _handle_response(self, answer: Message) -> None:
        key = next((key for key, pending in self._pending.items() if pending.seq == answer.seq), None)
        if answer.kind == kinds.ERROR:
            if key is not None:
                no_receiver = answer.get(kinds.ERROR_CODE) == errors.NoReceiver.code
                self._fail_request(key, NOT_FOUND if no_receiver else error_text(answer))
        elif key is not None:
            pending = self._pending[key]
            pending.call = read(answer, CallInvite).call
            pending.accepted_s = self.setting.wall()
            self._schedule_timeouts()
        elif answer.body.startswith(b"{"):
            self._end_call(read(answer, CallInvite).call)  # The response arrived before the acceptance.

    def _handle_signal(self, push: Message) -> None:
        """Handle a signal or the end of a call.

        These messages can be trusted. Their names start with ``$``, so only the core can send them, and it does so only
        for calls that this session takes part in.
        """
        assert self._registration is not None
        call, _, text = push.body.partition(b" ")
        if push.name == "$direct.end":
            for key in [key for key, pending in self._pending.items() if pending.call.encode() == call]:
                self._fail_request(key, "the target node has left")
        elif push.name == "$direct.signal" and push.sender is not None:
            try:
                content = msgspec.json.decode(text, type=_Response)
            except DECODE_ERRORS:
                return  # The signal is for a different transport.

            content.from_node_id = self._registration.node_id
            content.to_node_id = push.sender.user
            pending = self._pending.pop(RequestKey(push.sender.user, content.invoke_id), None)
            if pending is not None:
                self._write(RESPONSE, push.sender.user, content)
                self._end_call(pending.call)

    def _schedule_timeouts(self) -> None:
        """Time out accepted requests, because a relay client may accept a call and then never respond."""
        wait_s = self.setting.timing.handshake_timeout_s

        def check() -> None:
            self._is_timer_running = False
            for key, pending in list(self._pending.items()):
                if pending.call and not 0 <= self.setting.wall() - pending.accepted_s < wait_s:
                    self._fail_request(
                        key, "the target node did not send an address in time (timing.handshake_timeout_s)"
                    )
            self._schedule_timeouts()

        if not self._is_timer_running and any(request.call for request in self._pending.values()):
            self._is_timer_running = True
            self._scheduler.after(wait_s, check)

    def _fail_request(self, key: RequestKey, reason: str) -> None:
        assert self._registration is not None
        self._end_call(self._pending.pop(key).call)
        # Majula's server sends only ``error`` and ``invoke_id``, but its nodes panic without the other fields.
        data = {
            "error": reason,
            "invoke_id": key.invoke_id,
            "from_node_id": self._registration.node_id,
            "to_node_id": key.node,
            "public_addr": "",
            "success": False,
            "error_msg": reason,
        }
        self._write(RESPONSE, SERVER, data)

    def _end_call(self, call: str) -> None:
        if call:
            self._scheduler.tell(self._build_call("$direct.end", call.encode(), kinds.TEXT))

    def _build_call(self, name: str, body: bytes, codec: int) -> Message:
        self._seq += 1
        return Message(kinds.PULL, name, body, codec, 0, self._seq)

    def _write(self, type_: str, sender: str, data: object) -> None:
        to = "" if self._registration is None else self._registration.node_id
        frame = {"type": type_, "from": sender, "to": to, "data": data, "timestamp": to_datetime(self.setting.wall())}
        self.line.write(msgspec.json.encode(frame))


def to_datetime(unix_s: float) -> datetime:
    """Convert a Unix time to a datetime, which JSON encodes as RFC 3339."""
    return datetime.fromtimestamp(unix_s, UTC)
