"""Serves a client of Majula's WebSocket API. The client gets a session whose user is its client ID.

    SUBSCRIBE, PUBLISH ─▶ channels       SEND ─▶ a push to a user          REGISTER_RPC ─▶ the procedure ID.FUN
    RPC ─▶ a call                        RPC_CALL_FROM_REMOTE ◀─▶ RETURN_RESULT

Methods that concern the node itself go to ``ClientBackend``. Most Majula methods have no response. If relay rejects one
of those, it sends an ``ERROR`` message. That is not a Majula method, so Majula's own clients ignore it.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final, Protocol

import msgspec

from relay import errors
from relay.compat.majula.protocol import names, packages
from relay.compat.majula.protocol.frames import DECODE_ERRORS
from relay.compat.majula.protocol.login import Admit
from relay.compat.majula.protocol.packages import Args, EncodedMessage, Package, encode_package, require_strings
from relay.config.majula import Majula
from relay.dialects.base import DialectProtocol, DialectScheduler, ListenerSettings, SharedEncoding
from relay.dialects.length_prefixed import NO_MESSAGES, RESPONSE_KINDS, error_text, hello
from relay.wire import kinds
from relay.wire.bodies import check_nesting
from relay.wire.handshake import Goodbye, Login, write
from relay.wire.message import Fields, Message
from relay.wire.names import to_text

DEVICE: Final = "majula"
"""The device name for every client that has an ID.

A new session replaces one with the same user and device, so a second connection with the same ID replaces the first.
"""
RESPONSE_METHODS: Final = {
    "GET_ELECTION_STATUS": "ELECTION_STATUS_RESULT",
    **{
        method: f"{method}_RESPONSE"
        for method in ("PUT_IN_GROUP", "DELETE_FROM_GROUP", "GET_FROM_GROUP", "CONNECT_TO_NODE")
    },
}

Done = Callable[[object], None]
"""A callback that receives a result or a ``RelayError``."""


class ClientBackend(Protocol):
    """Executes the node-level operations that a client requests outside its session."""

    @property
    def config(self) -> Majula:
        """The current Majula configuration."""

    def perform(self, method: str, args: Args, done: Done) -> None:
        """Execute a method, ignoring unknown ones. Raises ``RelayError`` on failure."""

    def built_in(self, function: str, args: Args, done: Done, provided: bool) -> bool:
        """Handle a call to a built-in function. Return False if a registered procedure should handle it instead.

        Args:
            provided: Whether a procedure with the function's name might be registered.
        """


class _Call(msgspec.Struct):
    """A pending RPC."""

    package: Package
    node: str
    provider: str


class MajulaClientProtocol(DialectProtocol):
    """The protocol state of one Majula WebSocket client.

    The constructor raises ``Denied`` if the client is not admitted. The core limits pending calls in both directions.
    """

    name = "majula.websocket"
    text = True
    encode = EncodedMessage

    def __init__(self, setting: ListenerSettings, node: ClientBackend, client: str, admit: Admit) -> None:
        super().__init__(setting)
        self._backend = node
        self._client = client
        self.identity, self._token = admit(client)
        self._scheduler: DialectScheduler
        self._seq = 0
        self._pending_calls: dict[int, _Call] = {}

    def opened(self, turns: DialectScheduler) -> Iterable[Message]:
        self._scheduler = turns
        return (hello(Login(user=self._client, device=DEVICE, token=self._token, client=DEVICE)),)

    def receive(self, data: bytes) -> Iterable[Message]:
        try:
            package = msgspec.json.decode(data, type=Package)
            check_nesting([package.args, package.result])
        except DECODE_ERRORS as error:
            unreadable = errors.BadBody(f"the package cannot be read: {error}")
            self.line.rejected(unreadable, 0)
            self._send_outcome(Package(""), unreadable)
            return NO_MESSAGES

        try:
            return self._handle_package(package, package.args or {})
        except errors.RelayError as error:
            self.line.rejected(error, 0, package.topic)
            self._send_outcome(package, error)
            return NO_MESSAGES

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedMessage)
        message = shared.message
        if message.kind == kinds.EVENT:
            self.line.write(b"", shared.encode_event("SUB_RESULT"), key, flags)
        elif message.kind == kinds.PUSH:
            self.line.write(b"", packages.encode_private(message, self._backend.config.node), key, flags)
        elif message.kind in RESPONSE_KINDS:
            self._handle_response(message)
        elif message.kind == kinds.PULL:
            self._forward_call(message)
        elif message.kind == kinds.PING:
            self.line.ping()

    # --- from the client --------------------------------------------------------------------------------------------

    def _handle_package(self, package: Package, args: Args) -> Iterable[Message]:
        match package.method:
            case "SUBSCRIBE" | "UNSUBSCRIBE" | "PUBLISH" if not package.topic:
                raise errors.BadBody("missing topic")
            case "REGISTER_RPC" | "UNREGISTER_RPC" | "RPC" if not package.fun:
                raise errors.BadBody("missing fun")
            case "SUBSCRIBE" | "UNSUBSCRIBE":
                kind = kinds.SUBSCRIBE if package.method == "SUBSCRIBE" else kinds.UNSUBSCRIBE
                return (Message(kind, names.channel_of(package.topic)),)
            case "PUBLISH":
                return (Message(kinds.PUBLISH, names.channel_of(package.topic), msgspec.json.encode(args), kinds.JSON),)
            case "SEND":
                node, client = require_strings(args, "target_node", "target_client")
                return (packages.build_push(self._backend.config.node, node, client, args.get("content"), 0),)
            case "REGISTER_RPC" | "UNREGISTER_RPC":
                kind = kinds.REGISTER if package.method == "REGISTER_RPC" else kinds.UNREGISTER
                return (Message(kind, names.procedure_of(self._client, package.fun)),)
            case "RPC":
                return self._start_call(package, args)
            case "RETURN_RESULT":
                return (Message(kinds.REPLY, "", msgspec.json.encode(package.result), kinds.JSON, 0, package.invokeid),)
            case "QUIT":
                return (write(kinds.GOODBYE, Goodbye(kinds.NORMAL)),)
        self._backend.perform(package.method, args, partial(self._method_finished, package))
        return NO_MESSAGES

    def _start_call(self, package: Package, args: Args) -> Iterable[Message]:
        node, provider = require_strings(
            args, "_target_node", "_provider", missing="missing target_node or provider in RPC call"
        )
        del args["_target_node"], args["_provider"]
        call = _Call(package, node, provider)
        if self._try_builtin(call, provided=True):
            return NO_MESSAGES

        self._seq += 1
        self._pending_calls[self._seq] = call
        return (packages.build_call(self._backend.config, node, provider, package.fun, args, self._seq),)

    def _try_builtin(self, call: _Call, provided: bool) -> bool:
        if (call.node, call.provider) != (self._backend.config.node, names.INIT):
            return False
        return self._backend.built_in(
            call.package.fun, call.package.args or {}, partial(self._send_call_result, call), provided
        )

    # --- to the client ----------------------------------------------------------------------------------------------

    def _handle_response(self, answer: Message) -> None:
        """Send the result of a call. Only the last part of a streamed reply is sent."""
        if answer.flags & kinds.MORE:
            return
        call = self._pending_calls.pop(answer.seq, None)
        if answer.kind == kinds.REPLY:
            if call is not None:
                self._send_call_result(call, packages.value_of(answer))
        elif call is None:
            self._send_outcome(Package(""), errors.Refused(f"{answer.name}: {error_text(answer)}"))
        elif answer.get(kinds.ERROR_CODE) != errors.NoProvider.code or not self._try_builtin(call, provided=False):
            self._send_call_result(call, errors.Refused(error_text(answer)))

    def _send_call_result(self, call: _Call, result: object) -> None:
        node_id = self._backend.config.node
        reason: str | None
        if isinstance(result, errors.RelayError):
            reason = str(result)
        else:
            reason = packages.error_in(result, node_id, call.node)
        if reason is not None:
            result = {"error": packages.rpc_failure_text(call.node, call.provider)}

        request = call.package
        content = Package("RPC_RESULT", fun=request.fun, invokeid=request.invokeid, result=result, detail=reason or "")
        self.line.write(encode_package(content))

    def _method_finished(self, request: Package, result: object) -> None:
        """Report the outcome of a node-level method. Log a failure that Majula's SDK would ignore."""
        if isinstance(result, errors.RelayError) and request.method not in RESPONSE_METHODS:
            self.setting.warn(
                f"majula {request.method}", f"majula: {request.method} of {self._client!r} failed: {result}"
            )
        self._send_outcome(request, result)

    def _send_outcome(self, request: Package, result: object) -> None:
        method = "RPC_RESULT" if request.method == "RPC" else RESPONSE_METHODS.get(request.method)
        if isinstance(result, errors.RelayError):
            method = method or "ERROR"
            result = {"error": str(result)}
        if method is not None:
            response = Package(method, request.topic, request.fun, invokeid=request.invokeid, result=result)
            self.line.write(encode_package(response))

    def _forward_call(self, pull: Message) -> None:
        args = packages.parse_object(pull.body or b"{}")
        if args is None:
            fields: Fields = {kinds.ERROR_CODE: errors.BadBody.code, kinds.OUTCOME: "not_done"}
            error_message = b"a Majula client requires a JSON object as arguments"
            self._scheduler.tell(Message(kinds.ERROR, "", error_message, kinds.TEXT, 0, pull.seq, fields))
            return

        provider, function = names.service_of(pull.name) or ("", "")
        if provider != self._client:
            function = to_text(pull.name)
        self.line.write(
            encode_package(Package("RPC_CALL_FROM_REMOTE", fun=function, args=args or None, invokeid=pull.seq))
        )
