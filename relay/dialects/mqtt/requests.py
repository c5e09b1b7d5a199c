"""Handles MQTT's SUBSCRIBE and UNSUBSCRIBE packets, and token refresh.

A packet may turn into several requests to the core, and is acknowledged once they have all been answered. A
subscription is active from the moment its packet arrives, so live messages may precede SUBACK (MQTT 5 section 3.8.4).
Retained messages always follow it.

A subscription to one of ``mqtt.device_procedures`` becomes a registration. The core ends that with the connection, so
that an absent device is not a provider and keeps nobody else from the name. The subscription lasts with the session.

"The core" is ``relay.core``, the protocol-independent part of the server, which manages sessions and routes messages.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.dialects.mqtt import codec, codes
from relay.dialects.mqtt.codes import MqttProtocolError
from relay.dialects.mqtt.connect import TOKEN
from relay.dialects.mqtt.delivery_options import MqttSubscription
from relay.dialects.mqtt.packets import AUTH, SUBACK, UNSUBACK, V5, Subscribe, SubscriptionRequest, Unsubscribe
from relay.dialects.mqtt.topics import (
    HIDDEN,
    PROVIDED,
    RESERVED_PREFIX,
    RESPONSE_PREFIX,
    SYSTEM,
    TopicFilter,
    filter_of,
)
from relay.errors import BadName, Denied, LimitExceeded, RelayError, Unsupported
from relay.wire import kinds
from relay.wire._subscribe_fields import WHEN_ACKNOWLEDGED
from relay.wire.handshake import RefreshOptions, write
from relay.wire.message import Message
from relay.wire.names import is_pattern, matches

if TYPE_CHECKING:
    from relay.config.mqtt import Mqtt
    from relay.dialects.base import DialectOutput
    from relay.dialects.mqtt.session_state import MqttSessionState

REFUSED: Final = 0x80
"""The only SUBACK failure code in MQTT 3.1.1."""
NEVER_SEND_RETAINED: Final = 2
"""A value of the Retain Handling option (MQTT 5 section 3.8.3.1)."""
RETAINED_OPTIONS: Final = b'{"retained":true}'
CANNOT_PROVIDE: Final = (
    "to provide a procedure, connect with MQTT 5 to a listener that has it in mqtt.device_procedures"
)


class PendingAck:
    """A SUBACK or UNSUBACK being assembled: its reason ``codes``, and the number of responses still ``missing``."""

    __slots__ = ("_waiters", "codes", "first", "id", "missing")

    def __init__(self, first: int, packet_id: int) -> None:
        self.first = first
        self.id = packet_id
        self.codes: list[int] = []
        self.missing = 0
        self._waiters: list[Callable[[], object]] | None = []

    def when_finished(self, function: Callable[[], object]) -> None:
        """Call ``function`` once the acknowledgement has been sent or abandoned."""
        if self._waiters is None:
            function()
        else:
            self._waiters.append(function)

    def finish(self) -> None:
        """Call the functions that were passed to ``when_finished``."""
        waiters = self._waiters
        self._waiters = None
        for function in waiters or ():
            function()


class PendingFilter(msgspec.Struct):
    """A topic filter whose parts the core is deciding on.

    Attributes:
        code_index: The index of its reason code in the SUBACK.
        missing: The number of parts without a response.
        accepted: The parts that the core has subscribed to.
        refusal: The reason code of the last part that was refused.
        is_incomplete: Whether a refused part may have topics that the client is allowed to read.
    """

    subscription: MqttSubscription
    code_index: int
    missing: int
    accepted: list[str] = []
    refusal: int = REFUSED
    is_incomplete: bool = False
    needs_reconnect: bool = False


class PendingRequest(msgspec.Struct, frozen=True):
    """A pending subscribe or unsubscribe request to the core.

    Attributes:
        name: The channel or pattern.
        ack: The acknowledgement that the request contributes to.
        filter: The filter of which it is a part, or None if it unsubscribes.
    """

    name: str
    ack: PendingAck
    filter: PendingFilter | None = None
    wants_retained: bool = False
    """Whether to send retained messages."""


class SubscribeHandler:
    """Handles one client's subscription changes and token refreshes.

    Args:
        bridge: Whether the client is another broker, whose subscriptions imply No Local and Retain As Published.

    Attributes:
        refusal: The reason that a new token was rejected, which closes the connection.
    """

    __slots__ = (
        "_abandoned_parts",
        "_bridge",
        "_last_accepted",
        "_options",
        "_pending",
        "_refresh_seq",
        "_subscriptions_max",
        "level",
        "output",
        "refusal",
        "session_state",
    )

    def __init__(
        self,
        session_state: MqttSessionState,
        output: DialectOutput,
        level: int,
        options: Mqtt,
        subscriptions_max: int,
        bridge: bool = False,
    ) -> None:
        self._bridge = bridge
        self._subscriptions_max = subscriptions_max
        self.session_state = session_state
        self.output = output
        self.level = level
        self._options = options
        self._refresh_seq = 0
        self.refusal = ""
        self._pending: dict[int, PendingRequest] = {}
        """The requests that an acknowledgement is waiting for, by sequence number."""
        self._abandoned_parts: list[str] = []
        """What the core has subscribed to for filters that were then refused."""
        self._last_accepted: dict[str, MqttSubscription | None] = {}
        """For each filter that is being decided, the subscription to go back to if it is refused."""

    def subscribe(self, packet: Subscribe, identity: Any) -> Iterator[Message]:
        """Yield the requests for a SUBSCRIBE packet. Raises ``MqttProtocolError`` for invalid options.

        Args:
            identity: The client's identity, or None if it has not been authenticated yet.
        """
        self.output.changed()
        ack = PendingAck(SUBACK, packet.id)
        requests = list(self._subscribe_requests(packet, ack, identity))
        # Every part of a filter must be active at SUBACK, even if a hook or another node delays one of them.
        ack.missing = len(requests)
        has_several_parts = ack.missing > 1
        if not ack.missing:
            self._send_ack(ack)

        for request in requests:
            if request.name.startswith(PROVIDED):
                yield self._build_request(kinds.REGISTER, request)
            elif request.filter is not None and not request.filter.is_incomplete:
                body = RETAINED_OPTIONS if request.wants_retained else b""
                if packet.token:
                    body = msgspec.json.encode({"retained": request.wants_retained, "token": packet.token})
                message = self._build_request(kinds.SUBSCRIBE, request, body)
                if has_several_parts and request.wants_retained:
                    message.fields = {WHEN_ACKNOWLEDGED: ack.when_finished}
                yield message
            else:
                self._finish_request(request)  # Its filter has already failed, so the request is not made.
        yield from self.withdraw_abandoned_parts()

    def withdraw_abandoned_parts(self) -> Iterator[Message]:
        """Yield the requests that take back the accepted parts of refused filters. Their events are not delivered."""
        while self._abandoned_parts:
            name = self._abandoned_parts.pop()
            if not self.session_state.subscriptions.uses(name):
                yield Message(kinds.UNSUBSCRIBE, name)

    def restore_subscriptions(self) -> Iterator[Message]:
        """Yield the requests that renew ``$SYS`` and the procedures in a continued session. The core checks each."""
        if self.session_state.lacks_system_topics:
            self.session_state.lacks_system_topics = False
            yield Message(kinds.SUBSCRIBE, SYSTEM)
        yield from self.renew_registrations()

    def renew_registrations(self) -> Iterator[Message]:
        """Yield a request for each procedure to which the client subscribes."""
        for topic_filter in [each.filter for each in self.session_state.subscriptions if each.filter.is_procedure]:
            if self.level == V5 and self._names_procedure(topic_filter):
                yield Message(kinds.REGISTER, topic_filter.names[0])
            else:
                self.output.rejected(Unsupported(CANNOT_PROVIDE), kinds.REGISTER, topic_filter.text)

    def abandon_acks(self) -> None:
        """Release the retained messages that wait for a SUBACK, because the connection has been lost."""
        for pending in list(self._pending.values()):
            pending.ack.finish()

    def _subscribe_requests(self, packet: Subscribe, ack: PendingAck, identity: Any) -> Iterator[PendingRequest]:
        """Record the packet's subscriptions, and yield a request for each relay pattern that they map to.

        A topic filter can map to several patterns, its *parts*. For example, ``a/#`` maps to ``a.**`` and ``a``, and
        a filter that is narrowed to the client's permissions has a part for each of them.
        """
        for index, request in enumerate(packet.requests):
            try:
                topic_filter = self._parse_filter(request.filter)
            except RelayError as error:
                self.output.rejected(error, kinds.SUBSCRIBE, request.filter)
                is_malformed = isinstance(error, BadName)
                ack.codes.append(
                    codes.BAD_FILTER if is_malformed else codes.OF_ERRORS.get(error.code, codes.UNSPECIFIED)
                )
                continue

            if topic_filter.shared and request.no_local:
                raise MqttProtocolError(codes.PROTOCOL, "a shared subscription must not set No Local")
            if topic_filter.is_procedure:
                request = msgspec.structs.replace(request, qos=0)
            if self._bridge and not topic_filter.shared:
                request = msgspec.structs.replace(request, no_local=True, as_published=True)
            if identity is not None and not packet.token:
                topic_filter = _readable_part(topic_filter, identity)

            ack.codes.append(request.qos)
            wants_retained = self._should_send_retained(request, topic_filter)
            subscription = MqttSubscription(topic_filter, request, packet.number)
            self._last_accepted.setdefault(request.filter, self.session_state.subscriptions.get(request.filter))
            self.session_state.subscriptions.add(subscription)
            pending_filter = PendingFilter(subscription, index, len(topic_filter.core_names))
            # Patterns come first, because a guard refuses them at once, and no hook need then be asked about the rest.
            for name in sorted(topic_filter.core_names, key=is_pattern, reverse=True):
                yield PendingRequest(name, ack, pending_filter, wants_retained)

    def unsubscribe(self, packet: Unsubscribe) -> Iterator[Message]:
        """Yield the requests for an UNSUBSCRIBE packet."""
        self.output.changed()
        ack = PendingAck(UNSUBACK, packet.id)
        to_unsubscribe: list[str] = []
        for text in packet.filters:
            self._last_accepted.pop(text, None)
            names = self.session_state.subscriptions.remove(text)
            ack.codes.append(codes.NO_SUBSCRIPTION if names is None else codes.SUCCESS)
            to_unsubscribe += names or ()

        ack.missing = len(to_unsubscribe)
        if not to_unsubscribe:
            self._send_ack(ack)
        for name in to_unsubscribe:
            kind = kinds.UNREGISTER if name.startswith(PROVIDED) else kinds.UNSUBSCRIBE
            yield self._build_request(kind, PendingRequest(name, ack))

    def refresh(self, token: str) -> Iterator[Message]:
        """Yield the request to continue the session with a new token."""
        self.session_state.last_request_seq += 1
        self._refresh_seq = self.session_state.last_request_seq
        yield write(kinds.REFRESH, RefreshOptions(token), self._refresh_seq)

    def handle_reply(self, reply: Message) -> None:
        """Handle the core's response to one of these requests."""
        self.output.changed()
        if reply.seq == self._refresh_seq:
            self._handle_refresh_reply(reply)
            return
        pending = self._pending.pop(reply.seq, None)
        if pending is None:
            return

        if pending.filter is not None:
            self._note_response(pending, pending.filter, reply)
        self._finish_request(pending)

    def _finish_request(self, pending: PendingRequest) -> None:
        if pending.filter is not None:
            pending.filter.missing -= 1
            if not pending.filter.missing:
                self._decide_filter(pending.ack, pending.filter)
        self._count_response(pending.ack)

    def _count_response(self, ack: PendingAck) -> None:
        ack.missing -= 1
        if not ack.missing:
            self._send_ack(ack)

    def _note_response(self, pending: PendingRequest, pending_filter: PendingFilter, reply: Message) -> None:
        """Record the response about one part of a filter."""
        if reply.kind != kinds.ERROR:
            pending_filter.accepted.append(pending.name)
            if reply.get(kinds.LEVEL) is not None:
                index = pending_filter.code_index
                pending.ack.codes[index] = min(pending.ack.codes[index], reply.get(kinds.LEVEL))
            return

        error_code = reply.get(kinds.ERROR_CODE)
        pending_filter.refusal = codes.OF_ERRORS.get(error_code, codes.UNSPECIFIED)
        # Only a lasting refusal of one topic says that the client may not read it. A pattern is also refused if it
        # merely overlaps a guard.
        is_temporary = bool(reply.get(kinds.TEMPORARY))
        if is_temporary or error_code == LimitExceeded.code or is_pattern(pending.name):
            pending_filter.is_incomplete = True
        if is_temporary and pending_filter.accepted:
            # A client that resumes its session would see no reason to subscribe again.
            pending_filter.needs_reconnect = True

    def _decide_filter(self, ack: PendingAck, pending_filter: PendingFilter) -> None:
        """Accept a filter unless it would omit topics that the client may read, or deliver none."""
        is_accepted = bool(pending_filter.accepted) and not pending_filter.is_incomplete
        if not is_accepted:
            ack.codes[pending_filter.code_index] = pending_filter.refusal
        if pending_filter.needs_reconnect:
            # The connection closes before the accepted parts could be taken back.
            self._settle_subscription(pending_filter.subscription, is_accepted=True)
            text = pending_filter.subscription.request.filter
            self.output.disconnect(kinds.UNAVAILABLE, f"a part of {text} is unavailable; subscribe again")
            return

        self._settle_subscription(pending_filter.subscription, is_accepted)
        if not is_accepted:
            self._abandoned_parts += pending_filter.accepted

    def _settle_subscription(self, subscription: MqttSubscription, is_accepted: bool) -> None:
        """Keep a subscription that was added in advance, or go back to the earlier one, which the core still has."""
        subscriptions = self.session_state.subscriptions
        text = subscription.request.filter
        if subscriptions.get(text) is not subscription:
            # The client has since unsubscribed, or sent another request for this filter.
            if is_accepted and text in self._last_accepted:
                self._last_accepted[text] = subscription
            return

        earlier = self._last_accepted.pop(text, None)
        if is_accepted:
            return
        if earlier is None:
            subscriptions.remove(text)
        else:
            subscriptions.add(earlier)

    def _handle_refresh_reply(self, reply: Message) -> None:
        if reply.kind != kinds.ERROR:
            self.output.write(codec.packet(AUTH, b"\0", codec.properties({codec.METHOD: TOKEN})))
            return
        self.refusal = reply.body.decode(errors="replace")
        self.output.disconnect(kinds.UNAVAILABLE, f"the new token was rejected: {self.refusal}")

    def _parse_filter(self, text: str) -> TopicFilter:
        """Parse and check a topic filter. Raises ``BadName``, ``Denied``, ``LimitExceeded`` or ``Unsupported``."""
        if text.count("/") >= self._options.levels_max:
            raise BadName(f"the filter has more than {self._options.levels_max} levels (mqtt.levels_max)")
        subscriptions = self.session_state.subscriptions
        response_prefix = self.session_state.response_prefix
        # The core enforces this limit too, but it counts all $SYS filters as one subscription.
        if len(subscriptions) >= self._subscriptions_max and text not in subscriptions:
            raise LimitExceeded(f"at most {self._subscriptions_max} subscriptions (limits.subscriptions_max)")
        if text.startswith(RESPONSE_PREFIX) and not (response_prefix and text.startswith(response_prefix)):
            raise Denied("this response topic belongs to another client")

        topic_filter = filter_of(text)
        if not self._names_procedure(topic_filter):
            return topic_filter
        if self.level != V5:
            raise Unsupported(CANNOT_PROVIDE)
        return topic_filter.narrowed_to((PROVIDED + topic_filter.names[0],))

    def _names_procedure(self, topic_filter: TopicFilter) -> bool:
        """Return whether a filter is exactly the topic of a procedure that a client may provide."""
        name = topic_filter.names[0]
        if topic_filter.text.startswith(RESERVED_PREFIX) or is_pattern(name):  # That includes shared subscriptions.
            return False
        return any(matches(pattern, name) for pattern in self._options.device_procedures)

    def _should_send_retained(self, request: SubscriptionRequest, topic_filter: TopicFilter) -> bool:
        """Return whether retained messages should be sent for this subscription."""
        if topic_filter.shared or request.handling == NEVER_SEND_RETAINED:
            return False
        return not request.handling or request.filter not in self.session_state.subscriptions

    def _build_request(self, kind: int, pending: PendingRequest, body: bytes = b"") -> Message:
        self.session_state.last_request_seq += 1
        self._pending[self.session_state.last_request_seq] = pending
        name = pending.name.removeprefix(PROVIDED)
        return Message(kind, name, body, kinds.JSON if body else kinds.RAW, 0, self.session_state.last_request_seq)

    def _send_ack(self, ack: PendingAck) -> None:
        reason_codes = bytes(ack.codes)
        if self.level == V5:
            reason_codes = b"\0" + reason_codes
        elif ack.first == UNSUBACK:
            reason_codes = b""
        else:
            reason_codes = bytes(min(code, REFUSED) for code in reason_codes)
        self.output.write(codec.packet(ack.first, ack.id.to_bytes(2), reason_codes))
        ack.finish()


def _readable_part(topic_filter: TopicFilter, identity: Any) -> TopicFilter:
    """Narrow a wildcard filter to the channels that the client may read, so that ``#`` works for every user.

    The core still authorizes each resulting pattern. If the client may read none of the matching channels, the filter
    is returned unchanged, and the core will deny it.
    """
    if topic_filter.shared or topic_filter.core_names[0].startswith(RESERVED_PREFIX):
        return topic_filter
    readable = identity.permissions._narrow_subscription(topic_filter.core_names)
    main_part, *parents = topic_filter.core_names
    if main_part in readable and all(parent in readable or not is_pattern(parent) for parent in parents):
        return topic_filter
    return topic_filter.narrowed_to(
        tuple(pattern for pattern in readable if not (topic_filter.starts_with_wildcard and pattern.startswith(HIDDEN)))
    )
