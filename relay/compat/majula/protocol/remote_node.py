"""Represents a remote Majula node as a client of the core. The node need not be a direct neighbour.

    From the node           To the core
    topic announcements     subscribe, unsubscribe
    function announcements  register, unregister (except for built-in functions)
    TopicPublish            publish
    RpcRequest              a call
    RpcResponse             a reply; the Majula node is answering a call from relay
    P2PMessage              a push to the user

An event from a Majula node is never forwarded to other Majula nodes, because the publishing node has already sent it to
all its subscribers.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.

A WAMP payload with several arguments or with keyword arguments counts as bytes, which hold the JSON object ``{args,
kwargs}``.

A push to one of the node's procedures calls its function, and the result is discarded.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay import errors
from relay.compat.majula.protocol import frames, names
from relay.compat.majula.protocol.advertisements import RaftGroups, Services, Topics
from relay.compat.majula.protocol.builtin_functions import ALL_FUNCTIONS, BUILTIN_FUNCTIONS, list_functions
from relay.compat.majula.protocol.frames import Frame
from relay.dialects.base import DialectScheduler, SharedEncoding
from relay.dialects.length_prefixed import RESPONSE_KINDS, LengthPrefixedProtocol, error_text, hello
from relay.dialects.payloads import is_json, require_json
from relay.dialects.registry import MAJULA
from relay.wire import kinds
from relay.wire.bodies import decode_body, encode_body
from relay.wire.handshake import Goodbye, Login, RegisterOptions, write
from relay.wire.message import Fields, Message
from relay.wire.names import NAME_BYTES_MAX

if TYPE_CHECKING:
    from relay.compat.majula.protocol.network import Network

NULL: Final = msgspec.Raw(b"null")
PER_NODE_PROVIDERS: Final = (names.INIT, "raft")
"""The providers whose functions are specific to one node. A provider is a named group of functions in Majula.

It matters which node runs such a function, so these functions are not registered as relay procedures. To call one,
address the relay user that represents the node.
"""
STREAM_FUNCTION_PREFIX: Final = "_"
"""The name prefix of the functions that make a node connect to an address or open a file.

These functions belong to ``init``, the provider that is built into every Majula node.
"""
NOT_FOUND: Final = "function not found or no callback registered"
NO_PROVIDER: Final = errors.number_of(errors.NoProvider())
ENVELOPE_BYTES: Final = 1024
"""The size allowed for a message's fields other than ``Data``, including the IDs that each hop rewrites."""
REGISTER_OPTIONS: Final = msgspec.json.encode(RegisterOptions(policy="round_robin"))


class Request(msgspec.Struct, rename="pascal"):
    """The ``Data`` of an RpcRequest."""

    fun: str
    params: msgspec.Raw = NULL


class Response(msgspec.Struct, rename="pascal"):
    """The ``Data`` of an RpcResponse."""

    fun: str = ""
    result: msgspec.Raw = NULL
    error: str | None = ""


class P2PMessage(msgspec.Struct):
    """The ``Data`` of a P2PMessage."""

    target_client: str
    payload: msgspec.Raw = NULL


class _Failed(msgspec.Struct):
    """A result that reports a failed call."""

    error: Any = None


class PendingRpc(msgspec.Struct):
    """A pending call from a node. ``params`` is kept only if a built-in function may have to answer it."""

    invoke_id: int
    function: str
    params: bytes | None = None


class RemoteNodeProtocol(LengthPrefixedProtocol[PendingRpc]):
    """The session of one remote node.

    Attributes:
        last_hop: The neighbour that delivered the node's last message.
        last_seen_s: When that message arrived.
        has_had_route: Whether the node has ever had a route.
        groups: The Raft groups in which the node votes.
    """

    name = MAJULA
    declines = True
    yields_procedures = True

    def __init__(self, node: str, network: Network) -> None:
        super().__init__(network.host.setting)
        self.node = node
        self.last_hop = ""
        self.last_seen_s = network.host.now()
        self.has_had_route = False
        self.ended = False
        self.groups: Collection[str] = ()
        self._network = network
        self._to_core: Callable[[Message], None]
        self._channels: set[str] = set()
        self._procedures: set[str] = set()
        self._unregistered: set[str] = set()
        """Those of ``_procedures`` that the core has refused or revoked in favour of another provider."""
        self._seq_by_invoke_id: dict[int, int] = {}
        """The core's sequence number for each call that the node has not answered."""
        self._invoke_id_by_seq: dict[int, int] = {}

    def connect(self, identity: Any, to_core: Callable[[Message], None]) -> None:
        """Attach to the core. ``to_core`` passes a message to the core synchronously."""
        self.identity = identity
        self._to_core = to_core

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        """Start the session without an idle timeout, because ``Network`` tracks whether the node is alive."""
        super().opened(turns)
        return (hello(Login(client="majula node", silence_s=0)),)

    def leave(self) -> None:
        """End the session because the node is unreachable."""
        if not self.ended:
            self.ended = True
            self.scheduler.tell(write(kinds.GOODBYE, Goodbye(kinds.NORMAL, text="the Majula network")))

    def closed(self) -> None:
        self.ended = True

    def frame_received(self, frame: Frame) -> None:
        """Handle a message from the node. Raises ``BadBody`` if it is malformed."""
        match frame.type:
            case frames.PUBLISH:
                topic, _, payload = frame.data.partition("|")
                body = payload.encode()
                codec = kinds.JSON if is_json(body) else kinds.TEXT
                self._to_core(Message(kinds.PUBLISH, names.channel_of(topic), body, codec))
            case frames.REQUEST:
                self._handle_request(frame)
            case frames.RESPONSE:
                self._handle_response(frame)
            case frames.P2P:
                private = frames.decode_data(frame, P2PMessage)
                fields: Fields = {kinds.USER: private.target_client}
                self._to_core(Message(kinds.PUSH, names.PRIVATE, bytes(private.payload), kinds.JSON, fields=fields))
            case frames.TOPIC_INIT:
                self._sync_subscriptions(self._channels | {names.channel_of(frame.data)})
            case frames.TOPIC_EXIT:
                self._sync_subscriptions(self._channels - {names.channel_of(frame.data)})
            case frames.TOPICS:
                topics = frames.decode_data(frame, Topics).topics or ()
                self._sync_subscriptions({names.channel_of(topic) for topic in topics})
            case frames.RAFT_GROUPS:
                groups = frames.decode_data(frame, RaftGroups).raft_groups or []
                self.groups = set(groups[: self._network.options.topics_max])
            case frames.SERVICES:
                functions = (frames.decode_data(frame, Services).functions or {}).items()
                offered = {
                    names.procedure_of(provider, function)
                    for function, provider in functions
                    if provider not in PER_NODE_PROVIDERS
                }
                self._sync_procedures(offered)

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        message = shared.message
        try:
            if message.kind in RESPONSE_KINDS:
                self._send_response(message)
            elif message.kind == kinds.EVENT:
                if not self._send_event(message):
                    shared.discard()
            elif message.kind == kinds.PULL and names.TARGET_NODE in message.get(kinds.METADATA, ()):
                self._decline(message)
            elif message.kind == kinds.PULL or (message.kind == kinds.PUSH and message.name in self._procedures):
                self._send_call(message)
            elif message.kind == kinds.PUSH:
                private = P2PMessage(names.client_of(message.name), msgspec.Raw(json_of(message)))
                if not self._send(frames.json_frame(frames.P2P, private)):
                    shared.discard()
            elif message.kind == kinds.CANCEL:
                self._seq_by_invoke_id.pop(self._invoke_id_by_seq.pop(message.seq, 0), None)
            elif message.kind == kinds.UNREGISTER:
                self._unregistered.add(message.name)
            elif message.kind == kinds.GOODBYE:
                self.ended = True
        except errors.RelayError as error:
            if message.kind == kinds.PULL:
                self.reject_call(message, error)
            else:
                self.setting.warn("majula unsent", f"majula: {message.name!r} is not sent to {self.node!r}: {error}")
                shared.discard()

    def respond(self, pending: PendingRpc, result: bytes = b"null", error: str = "") -> None:
        """Answer a call that the remote node made."""
        response = Response(pending.function, msgspec.Raw(result), error)
        try:
            self._send(frames.json_frame(frames.RESPONSE, response, invoke_id=pending.invoke_id))
        except errors.BadBody as too_large:
            response = Response(pending.function[:NAME_BYTES_MAX], NULL, str(too_large))
            self._network.send(self.node, frames.json_frame(frames.RESPONSE, response, invoke_id=pending.invoke_id))

    # --- from the node ----------------------------------------------------------------------------------------------

    def _sync_subscriptions(self, channels: set[str]) -> None:
        self._sync_names(self._channels, channels, kinds.SUBSCRIBE, kinds.UNSUBSCRIBE)

    def _sync_procedures(self, offered: set[str]) -> None:
        if self._unregistered:
            # Try each name again once relay no longer provides it.
            provided = {names.procedure_of(*service) for service in self._network.host.services()}
            still_taken = self._unregistered & provided & offered
            self._procedures -= self._unregistered - still_taken
            self._unregistered = still_taken
        self._sync_names(self._procedures, offered, kinds.REGISTER, kinds.UNREGISTER)

    def _sync_names(self, current: set[str], desired: Collection[str], add_kind: int, remove_kind: int) -> None:
        for name in current.difference(desired):
            current.remove(name)
            self._to_core(Message(remove_kind, name))

        limit = self._network.options.topics_max
        for name in sorted(set(desired) - current):
            if len(name) > NAME_BYTES_MAX:
                error_message = f"majula: topics and functions of {self.node!r} with more than {NAME_BYTES_MAX} bytes"
                self.setting.warn("majula names", f"{error_message} are ignored")
                continue
            if len(current) >= limit:
                error_message = f"majula: topics and functions of {self.node!r} beyond {limit} are ignored"
                self.setting.warn("majula topics", f"{error_message} (majula.topics_max)")
                return
            current.add(name)
            self._to_core(Message(add_kind, name, REGISTER_OPTIONS if add_kind == kinds.REGISTER else b"", kinds.JSON))

    def _handle_request(self, frame: Frame) -> None:
        network = self._network
        request = frames.decode_data(frame, Request)
        params = b"{}" if request.params == NULL else bytes(request.params)
        is_builtin = frame.entity == names.INIT
        pending = PendingRpc(
            frame.invoke_id, request.fun, params if is_builtin and request.fun in BUILTIN_FUNCTIONS else None
        )

        # A retransmission has a new VersionSeq. ``self`` is in the key because a restarted node reuses IDs.
        if network.duplicates.is_duplicate((self, frame.invoke_id, frame.entity, frame.data), network.host.now()):
            self.respond(pending, error=f"duplicate invokeId: {frame.invoke_id}")
        elif is_builtin and request.fun == ALL_FUNCTIONS:
            try:
                self.respond(pending, list_functions(params, network.host.services()))
            except errors.BadBody as error:
                self.respond(pending, error=str(error))
        elif is_builtin and request.fun.startswith(STREAM_FUNCTION_PREFIX):
            network.host.open(self.node, request.fun, params, partial(self.respond, pending))
        else:
            fields: Fields = {
                kinds.DEADLINE_MS: round(network.options.call_timeout_s * 1000),
                kinds.METADATA: {names.TARGET_NODE: network.options.node},
            }
            name = names.procedure_of(frame.entity, request.fun)
            self._to_core(Message(kinds.PULL, name, params, kinds.JSON, 0, self.add_pending(pending), fields))

    def _handle_response(self, frame: Frame) -> None:
        response = frames.decode_data(frame, Response)
        seq = self._seq_by_invoke_id.pop(frame.invoke_id, 0)
        if not seq:
            return
        del self._invoke_id_by_seq[seq]

        result = bytes(response.result)
        failure = response.error or _failure_in(result)
        if failure:
            is_not_found = failure == NOT_FOUND
            fields: Fields = {
                kinds.ERROR_CODE: NO_PROVIDER if is_not_found else errors.APPLICATION_CODE_MIN,
                kinds.OUTCOME: "not_done" if is_not_found else "unknown",
            }
            self._to_core(Message(kinds.ERROR, "", failure.encode(), kinds.TEXT, 0, seq, fields))
        else:
            self._to_core(Message(kinds.REPLY, "", result, kinds.JSON, 0, seq))

    # --- to the node ------------------------------------------------------------------------------------------------

    def _send_response(self, message: Message) -> None:
        """Respond to the node's call. Only the last part of a streamed reply is sent."""
        pending = self.take_pending(message)
        if pending is None:
            if message.get(kinds.ERROR_CODE) == errors.Conflict.code and message.name in self._procedures:
                self._unregistered.add(message.name)
            elif message.kind == kinds.ERROR:
                self.log_error(message, f"a message of {self.node!r} is refused")
            return

        try:
            if message.kind == kinds.REPLY:
                if not message.flags & kinds.MORE:
                    self.respond(pending, json_of(message))
            elif message.get(kinds.ERROR_CODE) != NO_PROVIDER:
                self.respond(pending, error=error_text(message) or "the call has failed")
            elif pending.params is None:
                self.respond(pending, error=NOT_FOUND)
            else:
                self.respond(
                    pending,
                    BUILTIN_FUNCTIONS[pending.function](pending.params, self._network.options.node, self.setting),
                )
        except errors.BadBody as error:
            self.respond(pending, error=str(error))

    def _send_event(self, message: Message) -> bool:
        """Publish an event to the node, and return whether it was sent."""
        topic = names.topic_of(message.name)
        is_from_majula = message.sender is not None and names.node_of(message.sender.user) is not None
        if topic is None or is_from_majula:
            return False
        try:
            body = json_of(message) if message.codec == kinds.MSGPACK else message.body
            payload = body.decode()
        except UnicodeDecodeError:
            raise errors.BadBody("the payload of a topic must be UTF-8") from None
        return self._send(Frame(frames.PUBLISH, f"{topic}|{payload}"))

    def _decline(self, call: Message) -> None:
        """Make the core pass a call to another provider, because its caller has named relay and not this node."""
        fields: Fields = {kinds.ERROR_CODE: NO_PROVIDER, kinds.OUTCOME: "not_done", kinds.DECLINED: True}
        self.scheduler.tell(Message(kinds.ERROR, "", NOT_FOUND.encode(), kinds.TEXT, 0, call.seq, fields))

    def _send_call(self, message: Message) -> None:
        service = names.service_of(message.name)
        if service is None:
            raise errors.BadName(f"{message.name} is not a valid Majula function name")
        provider, function = service
        if provider == names.INIT and function.startswith(STREAM_FUNCTION_PREFIX):
            raise errors.Denied(f"{message.name} opens tunnels or files; only majula.forwards may call it")

        params = json_of(message).strip()
        if params != b"null" and not params.startswith(b"{"):
            raise errors.BadBody("the parameters of a Majula function must be a JSON object")

        invoke_id = next(self._network.invoke_ids)
        request = Request(function, msgspec.Raw(b"{}" if params == b"null" else params))
        if not self._send(frames.json_frame(frames.REQUEST, request, provider, invoke_id)):
            raise errors.NoReceiver(f"there is no route to the node {self.node}")
        if message.kind == kinds.PULL:
            self._seq_by_invoke_id[invoke_id] = message.seq
            self._invoke_id_by_seq[message.seq] = invoke_id

    def _send(self, frame: Frame) -> bool:
        """Send a message like ``Network.send``, but raise ``BadBody`` if it is too large.

        JSON escaping can make a body seven times larger. An oversized message could overflow the link, which would
        affect all clients that share it.
        """
        limit = self.setting.limits.frame_bytes_max
        if len(msgspec.json.encode(frame.data)) + ENVELOPE_BYTES > limit:
            raise errors.BadBody(f"the encoded Majula message exceeds {limit} bytes (limits.frame_bytes_max)")
        return self._network.send(self.node, frame)


def json_of(message: Message) -> bytes:
    """Encode a body as JSON, with text as a string and bytes as base64, as Go does. Raises ``BadBody``."""
    if not message.body and message.codec != kinds.TEXT:
        return b"null"
    if message.codec == kinds.JSON:
        return require_json(message.body)
    if message.codec in (kinds.MSGPACK, kinds.TEXT):
        return encode_body(decode_body(message.body, message.codec), kinds.JSON)
    return msgspec.json.encode(message.body)


def _failure_in(result: bytes) -> str:
    """Return the error in a result, or "". Majula treats a result with an ``error`` key as a failure."""
    if not result.startswith(b"{"):
        return ""
    try:
        error = msgspec.json.decode(result, type=_Failed).error
        return "" if error is None else str(error)
    except frames.DECODE_ERRORS:
        return "the call has failed"
