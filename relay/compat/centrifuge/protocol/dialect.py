"""The state machine of a Centrifuge client connection.

    waiting ──connect──▶ connecting ──welcome and server-side subscriptions──▶ open ──▶ closed

A client may send further commands in the same frame as its ``connect`` command. The core buffers those commands, and
this module buffers their replies until the reply to ``connect`` has been sent.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import ClassVar, Final

import msgspec

from relay.compat.centrifuge.protocol import codes, commands, replies
from relay.compat.centrifuge.protocol.channels import channel_of, is_private, name_of
from relay.compat.centrifuge.protocol.client_info import client_info_of, combine_info
from relay.compat.centrifuge.protocol.codes import BAD_COMMAND, CentrifugeProtocolError
from relay.compat.centrifuge.protocol.encodings import JSON, PROTOBUF, Encoding, Json
from relay.compat.centrifuge.protocol.namespaces import rejection_code
from relay.compat.centrifuge.protocol.pushes import EncodedPush, JsonPush, ProtobufPush, publication, push
from relay.compat.centrifuge.protocol.replies import PendingCommand, PendingSubscription
from relay.compat.centrifuge.protocol.requests import CommandHandler
from relay.compat.centrifuge.protocol.tokens import Claims, ServerSideSubscription, read_unverified_claims
from relay.dialects.base import DialectProtocol, ListenerSettings, LoginSubscriber, SharedEncoding
from relay.errors import (
    ApplicationError,
    BadBody,
    Expired,
    FrameTooLarge,
    LimitExceeded,
    RemoteProtocolError,
    Unauthenticated,
    Unsupported,
)
from relay.util.cycles import weak_callback
from relay.wire import kinds, names
from relay.wire._http_hooks import SubscriptionDetails
from relay.wire.handshake import Login, Welcome, read, write
from relay.wire.message import Message
from relay.wire.size_limits import describe_excess

WAITING: Final = 0
CONNECTING: Final = 1
OPEN: Final = 2
CLOSED: Final = 3

PING: Final[Json] = {}
HEARTBEATS_TO_PING: Final = 1.5
"""The most heartbeat intervals between two pings. See ``DialectProtocol.promises_pings``."""
VERSION: Final = "relay"
FRAME_VARIANT: Final = 0
"""The value to store for a channel in ``DialectProtocol.ready``.

That value selects a variant of the event frame that is encoded once and shared by many clients. Each Centrifuge
encoding has only one variant, so the value is always 0.
"""
REJECT_UNRECOVERED: Final = 2
"""The bit of a subscribe command's ``flag`` that makes a failed recovery an error."""
FOSSIL: Final = "fossil"
"""The delta format that the SDKs support."""
PUSH_FIELDS: Final = ("recoverable", "positioned", "epoch", "offset", "data")
"""The fields of a subscribe result that are included in a subscribe push."""
SEND_UNSUPPORTED: Final = "relay discards the messages of Centrifuge's send; use rpc or publish instead"


class CentrifugeProtocol(DialectProtocol, LoginSubscriber):
    """Translates between a Centrifuge client and the core. Subclasses choose the encoding by setting ``serializer``."""

    serializer: ClassVar[Encoding]
    uses_expire_at = True
    verifies_publisher_info = True
    implies_no_count = True
    promises_pings = True
    answers_pings = True
    """Whether the client answers pings."""
    address = ""
    """The session address for emulation requests, if the client cannot write to the connection."""

    def __init__(self, setting: ListenerSettings) -> None:
        super().__init__(setting)
        self.state = WAITING
        self._options = setting.listener.centrifuge
        self._requests = CommandHandler(setting, self.serializer, weak_callback(self._write_reply))
        self.ready = self._requests.ready
        self._to_unsubscribe: list[str] = []
        """Channels whose subscription the core accepted although the client got an error. They must be unsubscribed."""
        self._connect_id = 0
        self._has_token = False
        self._welcome: Welcome | None = None
        """The core's welcome, held until the connect reply is sent."""
        self._user = self._session = ""
        self._server_subscriptions: dict[str, Json] = {}
        """The server-side subscriptions to list in the connect reply."""
        self._unanswered_subscriptions = 0
        """The number of server-side subscriptions that the core has not answered yet."""
        self._requested_subscriptions: dict[str, commands.Subscribe] = {}
        """The ``subs`` of the connect command, held until the welcome."""
        self._login_subscriptions: list[Message] = []
        self._buffered: list[bytes] = []
        self._buffered_bytes = 0
        self._close_code = 0
        """A close code that overrides the one derived from relay's close reason."""

    # --- from the client ------------------------------------------------------------------------------------------

    def receive(self, data: bytes) -> Iterator[Message]:
        """Translate the commands in one frame."""
        try:
            if len(data) > self.frame_bytes_max:
                raise FrameTooLarge(describe_excess("message", len(data), self.frame_bytes_max, self.limit_name))
            while self._to_unsubscribe:
                yield Message(kinds.UNSUBSCRIBE, self._to_unsubscribe.pop())
            for id_, request in self.serializer.read(data, self._options.commands_max):
                if request is None:
                    yield Message(kinds.PONG)
                elif (self.state == WAITING) != (type(request) is commands.Connect):
                    raise CentrifugeProtocolError(BAD_COMMAND, "connect must be the first command, and sent only once")
                elif type(request) is commands.Connect:
                    yield from self._connect(id_, request)
                elif type(request) is commands.Send:  # That command has no reply, so only the operator can be told.
                    self.line.rejected(Unsupported(SEND_UNSUPPORTED), kinds.PUSH)
                else:
                    yield from self._requests.translate_command(id_, request)
        except RemoteProtocolError as error:
            self.failed = error

    def closed(self) -> None:
        """Release the client's channel names at once, instead of at the next garbage collection."""
        self._requested_subscriptions = {}
        self._requests.pending.clear()
        self._requests.clear_subscriptions()
        self._requests.claims = read_unverified_claims("")

    def claims_in_use(self, token: str) -> Claims | None:
        """Return the token's claims if they open channels, or tell other clients who this one is."""
        claims = read_unverified_claims(token)
        return claims if claims.channel or claims.channels or claims.subs or claims.info is not None else None

    def _connect(self, id_: int, request: commands.Connect) -> Iterator[Message]:
        self.state = CONNECTING
        self._connect_id = id_
        self._has_token = bool(request.token)
        claims = self._requests.claims = read_unverified_claims(request.token)
        client = f"{request.name}/{request.version}".strip("/") or "Centrifuge"
        client_data = request.data if bytes(request.data) else None
        self._requests.user = claims.sub
        self._requested_subscriptions = request.subs

        subscriptions = dict.fromkeys([*claims.channels, *claims.subs], commands.Subscribe())
        for channel, command in request.subs.items():
            if rejection_code(self._options.namespaces, channel, "subscribe"):
                continue
            if self._requests.may_use_channel(channel) and (channel in subscriptions or not is_private(channel)):
                subscriptions[channel] = command
        self._unanswered_subscriptions = len(subscriptions)

        yield write(kinds.HELLO, Login(token=request.token, client=client, info=client_data))
        for channel, command in subscriptions.items():
            if name_of(channel) in self._proxy_channels():  # The welcome has arrived while this loop was paused.
                self._finish_server_subscription(channel, None)
                continue
            options = claims.subs.get(channel) or ServerSideSubscription()
            try:
                message = self._requests.add_subscription(
                    0, msgspec.structs.replace(command, channel=channel, token=""), options
                )
            except (BadBody, LimitExceeded) as error:
                raise CentrifugeProtocolError(BAD_COMMAND, f"{channel}: {error}") from None
            yield message

    # --- to the client --------------------------------------------------------------------------------------------

    def send(self, shared: SharedEncoding, key: str | None = None, flags: int = 0) -> None:
        assert isinstance(shared, EncodedPush)
        message = shared.message
        kind = message.kind
        # Fast path: a publication. One that has a history offset is never dropped for a slow client.
        if kind == kinds.EVENT:
            subscription = self._requests.subscriptions.get(message.name)
            if subscription is None or not subscription.is_confirmed:
                shared.discard()
                return
            if subscription.tag_filter is not None and not subscription.tag_filter(message.get(kinds.TAGS) or {}):
                shared.discard()
            elif subscription.uses_delta:
                data = shared.encode_against(subscription.delta_base)
                subscription.delta_base = shared.payload
                self._write(data)  # Must not be dropped: the next delta depends on it.
            elif message.get(kinds.OFFSET):
                self._write(shared.data)
            else:
                self._write(shared.data, key, flags)
        elif kind in (kinds.REPLY, kinds.ERROR):
            if message.seq in self._requests.pending:
                self._handle_response(message)
        elif kind == kinds.WELCOME:
            self._handle_welcome(read(message, Welcome))
        elif kind == kinds.PING:
            self._ping()
        elif kind == kinds.GOODBYE:
            self._handle_goodbye()
        elif kind == kinds.REFRESH:
            self._announce_deadline(message)
        elif shared.data:
            if kind == kinds.UNSUBSCRIBE and not self._requests.remove_subscription(message.name):
                return
            self._write(shared.data)

    def can_receive(self, message: Message) -> bool:
        return message.kind != kinds.PULL

    def _handle_welcome(self, welcome: Welcome) -> None:
        self._welcome = welcome
        self._user = welcome.user
        self._session = self._requests.session = welcome.session
        self._requests.user = welcome.user
        if self.identity is not None and self.identity.info is not None:
            self._requests.claims = msgspec.structs.replace(self._requests.claims, info=self.identity.info)
        if self._proxy_channels():
            self._add_proxy_subscriptions(welcome)
        self._requested_subscriptions = {}
        if not self._unanswered_subscriptions:
            self._finish_connecting()

    def _proxy_channels(self) -> dict[str, SubscriptionDetails]:
        """Return the channels that a connect proxy has listed, by their names in relay."""
        return {} if self.identity is None else self.identity.subscription_details or {}

    def _add_proxy_subscriptions(self, welcome: Welcome) -> None:
        """Prepare the requests that give a connect proxy's channels the same options as a token's."""
        channels = self._proxy_channels()
        pending = self._requests.pending
        subscribing = (commands.Subscribe, commands.SubRefresh)
        waiting = {seq: command for seq, command in pending.items() if isinstance(command.request, subscribing)}
        # The commands that followed connect in its frame need their own replies. The subs of connect have no ID.
        with_own_reply = {command.name for command in waiting.values() if command.id}
        replaceable = {command.name: seq for seq, command in waiting.items()}

        for name in welcome.subscriptions:
            if name not in channels or name in with_own_reply:
                continue
            if name in replaceable:
                command = msgspec.structs.replace(pending.pop(replaceable[name]).detail.command, flag=0)
            else:
                channel = channel_of(name)
                asked = self._requested_subscriptions.get(channel, commands.Subscribe())
                command = commands.Subscribe(
                    channel=channel, recover=asked.recover, offset=asked.offset, epoch=asked.epoch
                )
                self._unanswered_subscriptions += 1
            self._login_subscriptions.append(self._requests.add_proxy_subscription(command, channels[name]))

    def take_login_subscriptions(self) -> list[Message]:
        requests = self._login_subscriptions
        self._login_subscriptions = []
        return requests

    def _handle_response(self, message: Message) -> None:
        pending = self._requests.pending[message.seq]
        request = pending.request
        if message.flags & kinds.MORE:
            if type(request) is commands.History:
                try:
                    pending.publications.append(publication(message, self.serializer))
                except BadBody as error:
                    skipped = BadBody(f"a publication was left out of the history: {error}")
                    self.line.rejected(skipped, kinds.HISTORY, pending.name)
            return

        del self._requests.pending[message.seq]
        if type(request) is commands.Subscribe:
            self._handle_subscribe_response(pending, message)
        elif message.kind == kinds.ERROR:
            if type(request) is commands.Refresh:
                self._refresh_failed(message)
            else:
                self._write_reply({"id": pending.id, "error": codes.error_of(message)})
        elif type(request) is commands.History:
            self._write_reply({"id": pending.id} | replies.history(message, pending))
        else:
            reply_key, build_result = _RESULT_BUILDERS[type(request)]
            try:
                self._reply(pending.id, reply_key, build_result(self, pending, message))
            except BadBody as error:
                self._write_reply({"id": pending.id, "error": codes.error(codes.INTERNAL, str(error))})

    def _apply_refresh(self, pending: PendingCommand, message: Message) -> Json:
        """Apply a refreshed token.

        If the new token lists different channels than the previous token, close the connection so that the SDK
        reconnects.
        """
        old_claims = self._requests.claims
        claims = pending.detail
        self._requests.claims = claims
        if {*claims.channels, *claims.subs} != {*old_claims.channels, *old_claims.subs}:
            self._close_code = self._close_code or codes.INSUFFICIENT_STATE
            self.line.disconnect(kinds.NORMAL, "the refreshed token lists different channels")

        expires_in_ms = msgspec.json.decode(message.body)["expires_in_ms"]
        return self._client_fields() | replies.expiry_fields(None if expires_in_ms is None else expires_in_ms / 1000)

    def _announce_deadline(self, request: Message) -> None:
        """Tell the client of a deadline that the node has set. It already knows when its own token expires."""
        remaining_s = msgspec.json.decode(request.body)["expires_in_ms"] / 1000
        if request.get(kinds.NEEDS_CREDENTIAL) and remaining_s > 0:
            self._write_reply({"push": {"refresh": replies.expiry_fields(remaining_s)}})

    def _handle_subscribe_response(self, pending: PendingCommand, message: Message) -> None:
        """Handle the core's response to a subscribe request."""
        pending_subscription: PendingSubscription = pending.detail
        subscription = pending_subscription.subscription
        command = pending_subscription.command
        is_current = self._requests.subscriptions.get(pending.name) is subscription

        if message.kind == kinds.ERROR and pending_subscription.is_from_proxy:
            # The client cannot subscribe to it by itself, so it has to connect again.
            self.line.disconnect(kinds.UNAVAILABLE, f"{command.channel}: {codes.text_of(message)}")
            return

        error = None
        result: Json = {}
        if message.kind == kinds.ERROR:
            error = codes.error_of(message)
        else:
            result = replies.subscribe_result(message, pending_subscription)
        if command.flag & REJECT_UNRECOVERED and result.get("was_recovering") and not result.get("recovered"):
            error = codes.error(codes.UNRECOVERABLE)
            if is_current:
                self._to_unsubscribe.append(pending.name)

        if error is None:
            subscription.is_confirmed = True
            extras = read(message, replies.SubscribedExtras)
            subscription.join_leave = subscription.join_leave and extras.count is not None
            if extras.channel_info is not None:
                subscription.info = combine_info(self._requests.claims.info, extras.channel_info)
            if command.delta == FOSSIL and any(names.matches(pattern, pending.name) for pattern in self._options.delta):
                subscription.uses_delta = result["delta"] = True
        elif is_current:
            self._requests.remove_subscription(pending.name)

        if pending_subscription.server_side:
            self._finish_server_subscription(command.channel, result if error is None else None)
        elif error is not None:
            self._write_reply({"id": pending.id, "error": error})
        else:
            self._confirm_subscription(pending, result, is_current)

    def _finish_server_subscription(self, channel: str, result: Json | None) -> None:
        """Announce a server-side subscription to the client. ``result`` is None if the subscription failed."""
        self._unanswered_subscriptions -= 1
        if result is not None:
            if self.state == OPEN:
                push_fields: Json = {key: result[key] for key in PUSH_FIELDS if key in result}
                self._write_reply(push(channel, "subscribe", push_fields))
            else:
                self._server_subscriptions[channel] = result
        if not self._unanswered_subscriptions:
            self._finish_connecting()

    def _confirm_subscription(self, pending: PendingCommand, result: Json, is_current: bool) -> None:
        """Reply to a subscribe command. ``is_current`` is false if the client has unsubscribed in the meantime."""
        pending_subscription: PendingSubscription = pending.detail
        subscription = pending_subscription.subscription
        self._reply(pending.id, "subscribe", result)

        can_share_frames = not subscription.uses_delta and subscription.tag_filter is None
        if is_current and self.state == OPEN and can_share_frames:
            self.ready[pending.name] = FRAME_VARIANT
        if subscription.join_leave:
            client_info = client_info_of(self._user, self._session, subscription.info)
            self._write_reply(push(pending_subscription.command.channel, "join", {"info": client_info}))

    def _finish_connecting(self) -> None:
        """Send the connect reply, followed by the buffered output."""
        welcome = self._welcome
        if welcome is None or self.state != CONNECTING:
            return

        self.state = OPEN
        self._welcome = None
        for name in welcome.subscriptions:
            if not names.is_pattern(name) and name not in self._requests.subscriptions:
                self._requests.add_confirmed_subscription(name)
                self._server_subscriptions[channel_of(name)] = {}

        heartbeat_s = welcome.heartbeat_ms / 1000
        expires_in_ms = welcome.expires_in_ms if self._has_token and self._options.client_refresh else None
        document = self._client_fields() | replies.expiry_fields(
            None if expires_in_ms is None else expires_in_ms / 1000
        )
        document |= {"ping": max(1, round(heartbeat_s * HEARTBEATS_TO_PING)), "node": welcome.node}
        if self.identity is not None and self.identity.extra is not None:
            document["data"] = self.identity.extra
        if self.answers_pings:
            document["pong"] = True
        if self.address:
            document["session"] = self.address
        if self._server_subscriptions:
            document["subs"] = self._server_subscriptions

        self._server_subscriptions = {}
        self._reply(self._connect_id, "connect", document)
        buffered = self._buffered
        self._buffered = []
        for data in buffered:
            self._write(data)
        self.gives_receipts = True

    def _client_fields(self) -> Json:
        return {"client": self._session, "version": VERSION}

    def _handle_goodbye(self) -> None:
        """Handle the core's decision to close the connection. The client learns the reason from the close code.

        An expired token is also reported as an error reply, which makes the SDK fetch a new one. So is the error of a
        connect proxy.
        """
        state = self.state
        self.state = CLOSED
        if state != CONNECTING:
            return

        refusal = self.refused
        if isinstance(refusal, Expired):
            error = codes.error(codes.TOKEN_EXPIRED)
        elif isinstance(refusal, ApplicationError) and codes.proxy_code(refusal.data):
            error = codes.error(codes.proxy_code(refusal.data), str(refusal), refusal.temporary)
        else:
            return
        self.line.write(self.serializer.write({"id": self._connect_id, "error": error}))

    def _refresh_failed(self, error: Message) -> None:
        """Close the connection. The SDK reconnects unless the close code says that the token is invalid."""
        reason = kinds.UNAVAILABLE if error.get(kinds.TEMPORARY) else kinds.UNAUTHORIZED
        if error.get(kinds.ERROR_CODE) == Expired.code:
            reason = kinds.EXPIRED
        self.line.disconnect(reason, f"the token could not be refreshed: {codes.text_of(error)}")

    def joined(self, name: str) -> None:
        if not names.is_pattern(name) and name not in self._requests.subscriptions:
            self._requests.add_confirmed_subscription(name)
            self._write_reply(push(channel_of(name), "subscribe", {}))

    def parted(self, name: str) -> None:
        if self._requests.remove_subscription(name):
            document = {"code": codes.UNSUBSCRIBED_BY_SERVER, "reason": "unsubscribed by the server"}
            self._write_reply(push(channel_of(name), "unsubscribe", document))

    def dismiss(self, code: int) -> None:
        self._close_code = code

    def close_code(self, reason: int) -> int:
        if isinstance(self.failed, CentrifugeProtocolError):
            return self.failed.close_code
        if isinstance(self.refused, Unauthenticated) and self._options.namespaces and not self._has_token:
            return BAD_COMMAND  # Centrifugo's code for a client without credentials
        return self._close_code or codes.CLOSE_CODE_BY_REASON[reason]

    def _ping(self) -> None:
        self._write_reply(PING)

    def _reply(self, id_: int, reply_key: str, result: Json) -> None:
        self._write_reply({"id": id_, reply_key: result})

    def _write_reply(self, document: Json) -> None:
        self._write(self.serializer.write(document))

    def _write(self, data: bytes, key: str | None = None, flags: int = 0) -> None:
        if self.state == OPEN:
            self.line.write(data, b"", key, flags)
        elif self.state == CONNECTING:
            self._buffered.append(data)
            self._buffered_bytes += len(data)
            if self._buffered_bytes > self._options.held_bytes_max:
                self._finish_connecting()  # The remaining server-side subscriptions will be sent as pushes.


class CentrifugeJson(CentrifugeProtocol):
    """Centrifuge with JSON in text frames."""

    name = "centrifuge.json"
    text = True
    serializer = JSON
    encode = JsonPush


class CentrifugeProtobuf(CentrifugeProtocol):
    """Centrifuge with protobuf in binary frames."""

    name = "centrifuge.protobuf"
    serializer = PROTOBUF
    encode = ProtobufPush


_RESULT_BUILDERS: Final[dict[type, tuple[str, Callable[[CentrifugeProtocol, PendingCommand, Message], Json]]]] = {
    commands.Publish: ("publish", lambda protocol, pending, message: {}),
    commands.Unsubscribe: ("unsubscribe", lambda protocol, pending, message: {}),
    commands.Presence: ("presence", lambda protocol, pending, message: replies.presence(message)),
    commands.PresenceStats: ("presence_stats", lambda protocol, pending, message: replies.presence_stats(message)),
    commands.Rpc: ("rpc", lambda protocol, pending, message: {"data": protocol.serializer.encode_data(message)}),
    commands.Refresh: ("refresh", CentrifugeProtocol._apply_refresh),
    commands.SubRefresh: ("sub_refresh", lambda protocol, pending, message: replies.expiry_fields(pending.detail)),
}
