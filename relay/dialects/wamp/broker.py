"""The WAMP broker role: publish and subscribe for one client."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, Final

import msgspec

from relay.dialects.wamp import codes, errors
from relay.dialects.wamp.match_table import MatchEntry, MatchTable, build_entry, prefix_of
from relay.dialects.wamp.messages import ID_MAX, Publish, PublishOptions, Subscribe, Unsubscribe
from relay.dialects.wamp.uris import EXACT, wamp_id_of
from relay.errors import BadName, RelayError
from relay.wire import kinds
from relay.wire.audience import ROLE, SESSION, Audience, AudienceList
from relay.wire.audience import USER as AUTHID
from relay.wire.contracts import DISCLOSE
from relay.wire.message import Message
from relay.wire.names import cached_by_name

if TYPE_CHECKING:
    from relay.dialects.wamp.encoded_message import EncodedMessage
    from relay.dialects.wamp.protocol import WampProtocol

ANONYMOUS: Final = "anonymous"
NO_OPTIONS: Final = PublishOptions()
PLAIN_OPTIONS: Final = (
    NO_OPTIONS,
    PublishOptions(acknowledge=True),
    PublishOptions(exclude_me=False),
    PublishOptions(acknowledge=True, exclude_me=False),
)
"""The usual options, none of which adds metadata or an audience."""
OFFSETS: Final = 2**32
EPOCHS: Final = ID_MAX // OFFSETS

Requested = tuple[Message, ...]
NOTHING: Final[Requested] = ()
EARLY_EVENTS_MAX: Final = 10_000
"""A client is too slow if this many channels have had events while one of its subscriptions awaits confirmation."""


class Broker:
    """Handles one client's publications and subscriptions.

    The core acknowledges a publication after delivering it, but WAMP expects the acknowledgement first. So if a client
    is about to receive its own publication as an EVENT, the broker sends PUBLISHED first, without waiting for the
    core's reply. If that reply waits for a store, PUBLISHED waits too, and the EVENT comes first.

    If a client has no pattern subscriptions, its EVENT messages are identical to those of other clients. They are then
    encoded once and shared (``DialectProtocol.ready``).

    Attributes:
        topics: The client's subscriptions.
        revocable: Whether the client supports subscription revocation.
        _unanswered: Maps publication IDs to sequence numbers, for the client's publications that still await
            PUBLISHED. It holds only those that the client will also receive as an EVENT.
        _unshared: Topics that temporarily do not use shared events. The next event on such a topic may be the client's
            own publication, and the broker must then send PUBLISHED first.
        _retained: Maps a channel name or pattern to the newest subscription that requested its retained events.
            Several WAMP subscriptions can translate to the same name.
        _early_events: For each unconfirmed subscription that requested retained events, the newest event of each
            channel so far. In a cluster, events can precede the core's reply, and it then skips their retained values.
    """

    __slots__ = ("_early_events", "_retained", "_unanswered", "_unshared", "revocable", "topics", "wamp")

    def __init__(self, wamp: WampProtocol) -> None:
        self.wamp = wamp
        self.topics = MatchTable()
        self.revocable = False
        self._unanswered: dict[int, int] = {}
        self._unshared: set[str] = set()
        self._retained: dict[str, MatchEntry] = {}
        self._early_events: dict[MatchEntry, dict[str, EncodedMessage]] = {}

    # --- from the client ------------------------------------------------------------------------------------------

    def publish(self, message: Publish) -> Requested:
        """Handle PUBLISH."""
        wamp = self.wamp
        options = message.options or NO_OPTIONS
        acknowledge = options.acknowledge
        try:
            name = wamp.spelling.name_of(message.topic)
        except BadName as error:
            wamp.line.rejected(error, kinds.PUBLISH, message.topic)
            if acknowledge:
                wamp.refuse(Publish, message.request, errors.INVALID_URI, str(error))
            return NOTHING

        body, codec, original = wamp.serializer.body(message.args, message.kwargs, options.enc_algo is not None)
        core_message = self.build_publish(name, options, body, codec)
        if original:
            core_message.fields = wamp.with_original(core_message.fields, original)

        if acknowledge:
            publication = int.from_bytes(wamp.setting.random_bytes(7)) % ID_MAX or 1
            core_message.fields = (core_message.fields or {}) | {kinds.MESSAGE_ID: publication.to_bytes(7)}
            core_message.seq = wamp.requests.add(Publish, message.request, publication)
            if options.exclude_me is False and self.topics.all_for(name):
                self._unanswered[publication] = core_message.seq
                self._unshared.add(name)
                wamp.ready.pop(name, None)
        return (core_message,)

    def build_publish(self, name: str, options: PublishOptions, body: bytes, codec: int) -> Message:
        """Build a publication for the core."""
        flags = 0 if options.exclude_me is False else kinds.NO_ECHO
        if options.retain:
            flags |= kinds.RETAINED
        if options in PLAIN_OPTIONS:
            return Message(kinds.PUBLISH, name, body, codec, flags)

        fields: dict[int, Any] = {}
        if options.disclose_me or not options.ordinary:
            disclosure = {DISCLOSE: self.wamp.identity.known_as} if options.disclose_me else {}
            fields[kinds.METADATA] = options.metadata() | disclosure
        audience = audience_of(options)
        if audience is not None:
            fields[kinds.AUDIENCE] = audience
        return Message(kinds.PUBLISH, name, body, codec, flags, 0, fields or None)

    def subscribe(self, message: Subscribe) -> Requested:
        """Handle SUBSCRIBE."""
        wamp = self.wamp
        options = message.options
        try:
            match = options.match if options is not None else None
            subscription = build_entry(message.topic, match, wamp.spelling, allow_reserved=True)
            self.topics.check_pattern_limit(subscription, wamp.setting.limits.patterns_max)
        except RelayError as error:
            wamp.refuse(Subscribe, message.request, errors.uri_for(error.code), str(error))
            return NOTHING

        body = b""
        if options is not None and options.get_retained:
            body = b'{"retained":true}'
            self._retained[subscription.name] = subscription
            self._expect_early_events(subscription)
        if options is not None and options.x_token:
            body = msgspec.json.encode({"retained": bool(options.get_retained), "token": options.x_token})

        self.topics.add_pending(subscription)
        seq = wamp.requests.add(Subscribe, message.request, subscription)
        return (Message(kinds.SUBSCRIBE, subscription.name, body, kinds.JSON, 0, seq, prefix_of(subscription)),)

    def unsubscribe(self, message: Unsubscribe) -> Requested:
        """Handle UNSUBSCRIBE."""
        wamp = self.wamp
        subscription = self.topics.remove(message.subscription)
        if subscription is None:
            wamp.refuse(Unsubscribe, message.request, errors.NO_SUCH_SUBSCRIPTION, "no such subscription")
            return NOTHING

        self._update_shared_topics(subscription)
        if self._retained.get(subscription.name) is subscription:
            del self._retained[subscription.name]
        seq = wamp.requests.add(Unsubscribe, message.request)
        return (Message(kinds.UNSUBSCRIBE, subscription.name, seq=seq, fields=prefix_of(subscription)),)

    # --- to the client --------------------------------------------------------------------------------------------

    def subscribed(self, request: int, subscription: MatchEntry) -> None:
        """Activate a subscription that the core confirmed, and send SUBSCRIBED."""
        self.topics.add(subscription)
        if subscription.match != EXACT:
            self.wamp.ready.clear()
        elif not self.topics.patterns:
            self._share(subscription.name)
        self.wamp.write_message(codes.SUBSCRIBED, request, subscription.id)
        for encoded in self._early_events.pop(subscription, {}).values():
            self._write_event(subscription, encoded, None, 0)

    def refused(self, subscription: MatchEntry) -> None:
        """Forget a subscription that the core rejected."""
        self.topics.remove_pending(subscription)
        if self._early_events.pop(subscription, None) is not None:
            self._update_shared_topics(subscription)

    def revoked(self, message: Message) -> None:
        """Remove a subscription that the core revoked, and notify the client if it supports that."""
        subscription = self.topics.remove_revoked(message)
        if subscription is None:
            return

        self._update_shared_topics(subscription)
        if self.revocable:
            details = {"subscription": subscription.id, "reason": errors.reason(message, "subscription")}
            self.wamp.write_message(codes.UNSUBSCRIBED, 0, details)

    def published(self, request: int, publication: int, reply: Message) -> None:
        """Send PUBLISHED.

        If the channel has a history, the publication ID is derived from the publication's position in that history.
        """
        self.cancel_early_ack(publication)
        self.wamp.write_message(codes.PUBLISHED, request, history_id_of(reply) or publication)

    def cancel_early_ack(self, publication: int) -> None:
        """Ensure that the client's own EVENT does not cause PUBLISHED."""
        self._unanswered.pop(publication, None)
        if self._unshared and not self._unanswered:
            self._share_all()

    def event(self, encoded: EncodedMessage, key: str | None, flags: int) -> None:
        """Send an EVENT for each subscription that matches."""
        wamp = self.wamp
        if encoded.passthru_options and not wamp.supports_passthru(encoded.passthru_options):
            wamp.line.lost("unsuitable", encoded.message.name)
            encoded.discard()
            return
        reason = wamp.decoding_error(encoded)
        if reason:
            text = f"an event of {encoded.message.name!r} was not sent to autobahn-python, which could not decode it"
            wamp.setting.warn("wamp event", f"{text}: {reason}")
            wamp.line.lost("unsuitable", encoded.message.name)
            encoded.discard()
            return
        if encoded.message.flags & kinds.RETAINED:
            self._send_retained_event(encoded, key, flags)
            return

        if self._unanswered:
            seq = self._unanswered.pop(int.from_bytes(encoded.message.get(kinds.MESSAGE_ID, b"")), 0)
            pending = wamp.requests.pop(seq)
            if pending is not None:
                _, request, _ = pending
                wamp.write_message(codes.PUBLISHED, request, encoded.publication)
            if not self._unanswered:
                self._share_all()

        is_accepted = bool(self._early_events) and self._keep_if_early(encoded)
        for subscription in self.topics.all_for(encoded.message.name):
            is_accepted |= self._write_event(subscription, encoded, key, flags)
        if not is_accepted:
            encoded.discard()

    def _write_event(self, subscription: MatchEntry, encoded: EncodedMessage, key: str | None, flags: int) -> bool:
        details = encoded.details("publisher")
        if subscription.match != EXACT:
            details["topic"] = self.wamp.spelling.uri_of(encoded.message.name)
        event = (codes.EVENT, subscription.id, encoded.publication, details)
        return self.wamp.write_with_payload(event, encoded, key, flags)

    def _expect_early_events(self, subscription: MatchEntry) -> None:
        if self.topics.get(subscription.id) is not None:
            return  # The client has it already, so its events are written at once.
        self._early_events.setdefault(subscription, {})
        if subscription.match != EXACT:
            self.wamp.ready.clear()  # Shared frames would not come here.

    def _keep_if_early(self, encoded: EncodedMessage) -> bool:
        """Keep an event for the unconfirmed subscriptions that need it, and return whether there are any."""
        message = encoded.message
        if message.get(kinds.ACCEPTED_AT) is not None:
            return False  # It is part of a replay.
        is_kept = False
        for subscription, events in self._early_events.items():
            # The core delays the events of a channel with a history by itself, except for patterns.
            is_delayed = subscription.match == EXACT and message.get(kinds.OFFSET) is not None
            if is_delayed or not subscription.matches(message.name):
                continue
            if len(events) >= EARLY_EVENTS_MAX:
                self.wamp.line.overflow()
            else:
                events[message.name] = encoded
                is_kept = True
        return is_kept

    def _share(self, name: str) -> None:
        """Switch the topic ``name`` to shared, pre-encoded events if possible."""
        wamp = self.wamp
        if (
            wamp.shared_event_form
            and wamp.session_state is None
            and name not in self._unshared
            and not name.startswith("$")
            and all(pending.match == EXACT for pending in self._early_events)
        ):
            wamp.ready[name] = wamp.shared_event_form

    def _share_all(self) -> None:
        self._unshared.clear()
        if not self.topics.patterns:
            for name in self.topics.exact:
                self._share(name)

    def _update_shared_topics(self, subscription: MatchEntry) -> None:
        """Update the shared topics after a subscription was removed."""
        self.wamp.ready.pop(subscription.name, None)
        if subscription.match != EXACT and not self.topics.patterns:
            if self._unanswered:
                self._unshared.add(subscription.name)  # Retry once the pending publications are acknowledged.
            else:
                self._share_all()

    def _send_retained_event(self, encoded: EncodedMessage, key: str | None, flags: int) -> None:
        """Send a retained event to the one subscription that requested it."""
        retained_for = self._retained.get(encoded.message.get(kinds.ASKED_BY, ""))
        if retained_for is None or not retained_for.matches(encoded.message.name):
            return

        details = encoded.details("publisher") | {"retained": True}
        if retained_for.match != EXACT:
            details["topic"] = self.wamp.spelling.uri_of(encoded.message.name)
        self.wamp.write_with_payload((codes.EVENT, retained_for.id, encoded.publication, details), encoded, key, flags)


def history_id_of(message: Message) -> int:
    """Derive a publication ID from a position in a channel's history. Return 0 if there is no history.

    The ID holds the publication's offset. Its remaining bits come from a hash of the history's ID (epoch).
    """
    fields = message.fields
    if fields is None:
        return 0
    offset: int = fields.get(kinds.OFFSET, 0)
    if not offset:
        return 0
    return epoch_hash_of(fields.get(kinds.EPOCH, "")) * OFFSETS + offset % OFFSETS


@cached_by_name
def epoch_hash_of(epoch: str) -> int:
    """Return the part of a publication ID that identifies the history."""
    return wamp_id_of(epoch) % EPOCHS


def audience_of(options: PublishOptions) -> Audience | None:
    """Convert the exclude and eligible options to an audience. Return None if all subscribers are eligible."""
    lists = [
        AudienceList(field, wanted=False, values=frozenset(values))
        for field, values in ((SESSION, options.exclude), (AUTHID, options.exclude_authid))
        if values
    ]
    lists += [
        AudienceList(field, wanted=True, values=frozenset(values))
        for field, values in ((SESSION, options.eligible), (AUTHID, options.eligible_authid))
        if values is not None
    ]
    if options.exclude_authrole:
        lists.append(AudienceList(ROLE, wanted=False, values=frozenset(options.exclude_authrole)))
    if options.eligible_authrole is not None:
        lists.append(AudienceList(ROLE, wanted=True, values=frozenset(options.eligible_authrole)))
    return Audience(tuple(lists)) if lists else None
