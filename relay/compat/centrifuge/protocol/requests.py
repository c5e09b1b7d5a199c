"""Translates Centrifuge commands into requests to the core.

Invalid commands are rejected here, without involving the core.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from itertools import count
from typing import Any, Final

import msgspec

from relay.compat.centrifuge.protocol import codes, commands
from relay.compat.centrifuge.protocol.channels import SEPARATOR, Subscription, is_private, name_of
from relay.compat.centrifuge.protocol.client_info import combine_info
from relay.compat.centrifuge.protocol.codes import INVALID_TOKEN, CentrifugeProtocolError
from relay.compat.centrifuge.protocol.encodings import Encoding, Json
from relay.compat.centrifuge.protocol.filters import compile_filter
from relay.compat.centrifuge.protocol.namespaces import find_namespace, rejection_code
from relay.compat.centrifuge.protocol.replies import PendingCommand, PendingSubscription
from relay.compat.centrifuge.protocol.tokens import NO_CLAIMS, Claims, ServerSideSubscription, read_unverified_claims
from relay.dialects.base import ListenerSettings
from relay.dialects.shown_channels import ShownChannels
from relay.errors import BadBody, LimitExceeded
from relay.wire import kinds
from relay.wire._client_claim import names_another_session
from relay.wire._http_hooks import SubscriptionDetails
from relay.wire._subscribe_fields import DROP_DENIED_OPTIONS, HOOK_DATA
from relay.wire.contracts import PUBLISHER_INFO
from relay.wire.handshake import HistoryOptions, Position, RefreshOptions, SubscribeOptions, write
from relay.wire.message import Fields, Message

NO_RECOVERY: Final = commands.Subscribe()
BEGINNING_MS: Final = 1
"""The time from which to replay a history if the client asks for recovery without giving a position.

Such a client gets the entire history.
"""
CHANNEL_COMMANDS: Final[dict[type, str]] = {
    commands.Subscribe: "subscribe",
    commands.Publish: "publish",
    commands.History: "history",
    commands.Presence: "presence",
    commands.PresenceStats: "presence",
}
NO_MESSAGES: Final[tuple[Message, ...]] = ()
FOR_OTHER_CLIENT: Final = "the subscription token is for another connection (the claim client)"
"""This is reported as an expiry, so that an SDK replaces the token that it kept from its previous connection."""


class CommandHandler:
    """Handles one client's commands and tracks its subscriptions.

    Args:
        write_reply: Writes a reply to the client.

    Attributes:
        pending: Commands that the core has not answered yet, by sequence number.
        subscriptions: Subscriptions, by relay channel name.
        ready: The channels whose events the core may write directly to the connection (``DialectProtocol.ready``).
        claims: The claims of the connection token.
    """

    def __init__(self, setting: ListenerSettings, serializer: Encoding, write_reply: Callable[[Json], None]) -> None:
        self._serializer = serializer
        self._setting = setting
        self._write_reply = write_reply
        self._seq = count(1)
        self.pending: dict[int, PendingCommand] = {}
        self.subscriptions: dict[str, Subscription] = {}
        self._shown = ShownChannels(SEPARATOR)
        self.ready: dict[str, int] = {}
        self.claims: Claims = NO_CLAIMS
        self.user: object = ""
        """The user name. It is read from the unverified token at first, and later confirmed by the core."""
        self.session = ""
        """The session's ID, once the core has welcomed the client."""

    def may_use_channel(self, channel: str) -> bool:
        """Return whether this client may use ``channel``.

        If ``user_channels`` is enabled, a channel named like ``name#a,b`` is limited to the listed users. Any other
        channel passes this check.
        """
        if "#" not in channel or not self._setting.listener.centrifuge.user_channels:
            return True
        allowed_users = channel.rpartition("#")[2].split(",")
        return self.user != "" and self.user in allowed_users

    def translate_command(self, id_: int, request: object) -> Iterable[Message]:
        """Translate a command into messages for the core. Raises ``CentrifugeProtocolError``."""
        channel = getattr(request, "channel", "")
        namespaces = self._setting.listener.centrifuge.namespaces
        if namespaces and type(request) in CHANNEL_COMMANDS:
            code = rejection_code(namespaces, channel, CHANNEL_COMMANDS[type(request)])
            if code:
                return self.refuse(id_, code)
        if not self.may_use_channel(channel):
            return self.refuse(id_, codes.DENIED, "the channel is for other users (centrifuge.user_channels)")
        if is_private(channel) and self._lacks_token(request):
            return self.refuse(id_, codes.DENIED, "a channel that starts with $ needs a subscription token")
        return _HANDLERS[type(request)](self, id_, request)

    def _lacks_token(self, request: object) -> bool:
        """Return whether a command for a private channel comes without a token.

        A private channel needs a token even if the client's permissions allow the channel. If the listener lists
        its namespaces, this applies only to subscribing, as in Centrifugo.
        """
        if isinstance(request, commands.Subscribe):
            return not request.token
        if self._setting.listener.centrifuge.namespaces:
            return False
        if isinstance(request, commands.Publish | commands.History | commands.Presence | commands.PresenceStats):
            subscription = self.subscriptions.get(self._name_of(request.channel))
            return subscription is None or not subscription.is_confirmed
        return False

    def add_subscription(
        self,
        id_: int,
        command: commands.Subscribe,
        server_side: ServerSideSubscription | None = None,
        claims: Claims = NO_CLAIMS,
    ) -> Message:
        """Record a subscription and build its request. Raises ``BadBody`` or ``LimitExceeded`` for a bad filter.

        Args:
            server_side: The options of a server-side subscription, or None if the client requested it.
            claims: The claims of the subscription token.
        """
        limit = self._setting.listener.centrifuge.filter_nodes_max
        tag_filter = None if command.tf is None else compile_filter(command.tf, limit)
        name = name_of(command.channel)
        info = combine_info(self.claims.info, claims.info if server_side is None else server_side.info)
        namespace = find_namespace(self._setting.listener.centrifuge.namespaces, command.channel)
        join_leave = command.join_leave or (namespace is not None and namespace.force_join_leave)
        subscription = self.subscriptions[name] = Subscription(join_leave, info=info)
        subscription.tag_filter = tag_filter
        self._shown.add(name)

        pending_subscription = PendingSubscription(
            command,
            subscription,
            server_side=server_side is not None,
            ttl_s=self._ttl_s(claims),
            data=None if server_side is None else server_side.data,
        )
        seq = self._add_pending(id_, command, name, pending_subscription)
        return self._subscribe_request(seq, name, subscription, command.token, command)

    def add_proxy_subscription(self, command: commands.Subscribe, details: SubscriptionDetails) -> Message:
        """Record a subscription that a connect proxy has made, and build the request for its options."""
        message = self.add_subscription(0, command, ServerSideSubscription(info=details.info, data=details.data))
        pending = self.pending[message.seq]
        pending.detail = msgspec.structs.replace(pending.detail, is_from_proxy=True)
        # It is already admitted, so events need not wait for the reply, unless that decides about their encoding.
        self.subscriptions[message.name].is_confirmed = not command.delta
        return message

    def add_confirmed_subscription(self, name: str) -> None:
        """Record a subscription that the core has made by itself."""
        self.subscriptions[name] = Subscription(live=True)
        self._shown.add(name)

    def _name_of(self, channel: str) -> str:
        return self._shown.resolve(channel, name_of(channel))

    def remove_subscription(self, name: str) -> bool:
        """Remove a subscription. Return False if there was none."""
        self.ready.pop(name, None)
        self._shown.remove(name)
        return self.subscriptions.pop(name, None) is not None

    def clear_subscriptions(self) -> None:
        """Forget all subscriptions."""
        self.subscriptions.clear()
        self._shown = ShownChannels(SEPARATOR)

    def refuse(self, id_: int, code: int, text: str = "") -> tuple[Message, ...]:
        """Send an error reply."""
        self._write_reply({"id": id_, "error": codes.error(code, text)})
        return NO_MESSAGES

    def _subscribe(self, id_: int, request: commands.Subscribe) -> Iterable[Message]:
        if self._name_of(request.channel) in self.subscriptions:
            return self.refuse(id_, codes.ALREADY_SUBSCRIBED)

        claims = NO_CLAIMS
        if request.token:
            claims = read_unverified_claims(request.token)
            if not claims.channel:
                return self.refuse(id_, codes.DENIED, "the token is not a subscription token: it has no channel claim")
            _check_channel(request.channel, claims)
            # The core would only deny the subscription, but Centrifugo closes the connection.
            is_for_other_user = claims.sub and self.user and str(claims.sub) not in (self.user, str(self.claims.sub))
            if is_for_other_user and self._setting.listener.centrifuge.namespaces:
                raise CentrifugeProtocolError(INVALID_TOKEN, "the subscription token is for another user")
            if self._is_for_other_client(claims):
                return self.refuse(id_, codes.TOKEN_EXPIRED, FOR_OTHER_CLIENT)

        try:
            return (self.add_subscription(id_, request, None, claims),)
        except (BadBody, LimitExceeded) as error:
            return self.refuse(id_, codes.CODE_BY_RELAY_ERROR[error.code], str(error))

    def _sub_refresh(self, id_: int, request: commands.SubRefresh) -> Iterable[Message]:
        name = name_of(request.channel)
        subscription = self.subscriptions.get(name)
        if subscription is None:
            return self.refuse(id_, codes.DENIED, "not subscribed")

        claims = read_unverified_claims(request.token)
        _check_channel(request.channel, claims)
        if self._is_for_other_client(claims):
            return self.refuse(id_, codes.TOKEN_EXPIRED, FOR_OTHER_CLIENT)

        # The token is not verified yet, so its info must not reach the subscription that publications take theirs from.
        renewed = Subscription(subscription.join_leave, info=combine_info(self.claims.info, claims.info))
        seq = self._add_pending(id_, request, name, self._ttl_s(claims))
        return (self._subscribe_request(seq, name, renewed, request.token),)

    def _is_for_other_client(self, claims: Claims) -> bool:
        return isinstance(claims.client, str) and names_another_session(claims.client, self.session)

    def _ttl_s(self, claims: Claims) -> float | None:
        """Return the token's remaining lifetime in seconds, or None if it is unlimited."""
        if claims.expiry_time is None:
            return None
        return max(0.0, claims.expiry_time - self._setting.wall() + self._setting.clock_lag_s())

    def _subscribe_request(
        self, seq: int, name: str, subscription: Subscription, token: str, command: commands.Subscribe = NO_RECOVERY
    ) -> Message:
        has_position = command.offset > 0 or command.epoch != ""
        options = SubscribeOptions(
            presence=subscription.join_leave,
            info=subscription.info,
            token=token,
            since=Position(command.offset, command.epoch) if command.recover and has_position else None,
            since_time=BEGINNING_MS if command.recover and not has_position else 0,
        )
        message = write(kinds.SUBSCRIBE, options, seq, name)
        message.fields = {DROP_DENIED_OPTIONS: True, HOOK_DATA: bytes(command.data)}
        if token:
            message.fields[kinds.HAS_TOKEN] = True
        return message

    def _unsubscribe(self, id_: int, request: commands.Unsubscribe) -> Iterable[Message]:
        name = self._name_of(request.channel)
        if not self.remove_subscription(name):
            self._write_reply({"id": id_, "unsubscribe": {}})
            return NO_MESSAGES
        return (Message(kinds.UNSUBSCRIBE, name, seq=self._add_pending(id_, request)),)

    def _publish(self, id_: int, request: commands.Publish) -> Iterable[Message]:
        data = bytes(request.data)
        if not data:
            return self.refuse(id_, codes.BAD_REQUEST, "a publication needs data")
        codec = self._serializer.detect_codec(data)
        name = self._name_of(request.channel)
        seq = self._add_pending(id_, request)
        return (Message(kinds.PUBLISH, name, data, codec, seq=seq, fields=self._publisher_fields(name)),)

    def _publisher_fields(self, name: str) -> Fields | None:
        """Return the metadata that shows this client's info to a channel's subscribers, unless it is too large."""
        subscription = self.subscriptions.get(name)
        info = self.claims.info
        # Until a subscription is confirmed, the token with its info has not been verified.
        if subscription is not None and subscription.is_confirmed and subscription.info is not None:
            info = subscription.info
        if info is None:
            return None

        encoded = msgspec.json.encode(info)
        if len(PUBLISHER_INFO) + len(encoded) > self._setting.limits.metadata_bytes_max:
            return None
        return {kinds.METADATA: {PUBLISHER_INFO: encoded.decode()}}

    def _presence(self, id_: int, request: commands.Presence | commands.PresenceStats) -> Iterable[Message]:
        name = self._name_of(request.channel)
        fields: Fields | None = {kinds.COUNT_USERS: True} if isinstance(request, commands.PresenceStats) else None
        return (Message(kinds.PRESENCE, name, seq=self._add_pending(id_, request), fields=fields),)

    def _history(self, id_: int, request: commands.History) -> Iterable[Message]:
        limit = self._setting.listener.centrifuge.history_max
        if not limit:
            return self.refuse(id_, codes.DENIED, "clients may not read the history (centrifuge.history_max)")

        since = request.since or commands.Since()
        options = HistoryOptions(
            after=0 if request.reverse else since.offset,
            before=since.offset if request.reverse else 0,
            limit=limit if request.limit < 0 else min(request.limit, limit),
            backwards=request.reverse,
            epoch=since.epoch,
            fresh=True,  # Centrifuge has no way to mark a page as stale.
        )
        name = self._name_of(request.channel)
        return (write(kinds.HISTORY, options, self._add_pending(id_, request, name), name),)

    def _rpc(self, id_: int, request: commands.Rpc) -> Iterable[Message]:
        data = bytes(request.data)
        codec = self._serializer.detect_codec(data)
        return (Message(kinds.PULL, name_of(request.method), data, codec, 0, self._add_pending(id_, request)),)

    def _refresh(self, id_: int, request: commands.Refresh) -> Iterable[Message]:
        seq = self._add_pending(id_, request, detail=read_unverified_claims(request.token))
        return (write(kinds.REFRESH, RefreshOptions(request.token), seq),)

    def _add_pending(self, id_: int, request: object, name: str = "", detail: Any = None) -> int:
        """Record a pending command and return the sequence number for its request to the core."""
        seq = next(self._seq)
        self.pending[seq] = PendingCommand(id_, request, name, detail)
        return seq


def _check_channel(channel: str, claims: Claims) -> None:
    """Raise ``CentrifugeProtocolError`` if the token is for a different channel."""
    if claims.channel not in (channel, name_of(channel)):
        raise CentrifugeProtocolError(INVALID_TOKEN, f"the token is for the channel {claims.channel!r}")


_HANDLERS: Final[dict[type, Callable[[CommandHandler, int, Any], Iterable[Message]]]] = {
    commands.Subscribe: CommandHandler._subscribe,
    commands.SubRefresh: CommandHandler._sub_refresh,
    commands.Unsubscribe: CommandHandler._unsubscribe,
    commands.Publish: CommandHandler._publish,
    commands.Presence: CommandHandler._presence,
    commands.PresenceStats: CommandHandler._presence,
    commands.History: CommandHandler._history,
    commands.Rpc: CommandHandler._rpc,
    commands.Refresh: CommandHandler._refresh,
}
