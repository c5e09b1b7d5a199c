"""The WAMP meta procedures that concern a single session: testaments (last wills) and event history.

wamp.session.add_testament(topic, args, kwargs, publish_options=, scope=)
wamp.session.flush_testaments(scope=)
wamp.subscription.get_events(subscription, limit=, reverse=, after_publication=, before_publication=, …)

``get_events`` refuses a publication ID from another epoch, because its offset could skip events. A plain list cannot
say that it is only a part, so the call reads pages until it has ``limit`` events or reaches the end, or else fails.
"""

from __future__ import annotations

import math
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any, Final

import msgspec
from msgspec import Raw

from relay.dialects.wamp import codes, errors, payload
from relay.dialects.wamp.broker import NO_OPTIONS, NOTHING, OFFSETS, Requested, epoch_hash_of
from relay.dialects.wamp.match_table import MatchEntry
from relay.dialects.wamp.messages import ID_MAX, Call, PublishOptions
from relay.dialects.wamp.uris import EXACT
from relay.errors import BadBody, BadName, Denied, LimitExceeded
from relay.wire import kinds
from relay.wire.handshake import HistoryEnd, HistoryOptions, read, write
from relay.wire.message import Message

if TYPE_CHECKING:
    from relay.dialects.wamp.encoded_message import EncodedMessage
    from relay.dialects.wamp.protocol import WampProtocol

ADD_TESTAMENT: Final = "wamp.session.add_testament"
FLUSH_TESTAMENTS: Final = "wamp.session.flush_testaments"
GET_EVENTS: Final = "wamp.subscription.get_events"
DESTROYED: Final = "destroyed"
SCAN_MAX: Final = 10_000
"""The maximum number of publications to scan when filtering by end time."""
PAGES_MAX: Final = 100
"""The maximum number of pages that one call reads."""
SCOPES: Final = {DESTROYED: math.inf, "detached": 0.0}
"""For each testament scope, the seconds from losing the connection to publishing the testament.

Infinity means that the testament is published when the session ends.
"""


class _UnknownScope(BadBody):
    """A testament's scope is not one of ``SCOPES``."""


class Testament(msgspec.Struct):
    """The parameters of ADD_TESTAMENT."""

    topic: str
    args: Raw = Raw(b"[]")
    kwargs: Raw = Raw(b"{}")
    publish_options: PublishOptions | None = None
    scope: str = DESTROYED


class FlushTestaments(msgspec.Struct):
    """The parameters of FLUSH_TESTAMENTS."""

    scope: str = DESTROYED


class GetEvents(msgspec.Struct):
    """The parameters of GET_EVENTS. Times are strings such as ``2026-05-01T12:00:00Z``.

    Attributes:
        paged: Whether to return ``{events, next}`` instead of a list, which shows whether it is only a part.
    """

    subscription: int
    limit: int = 10
    reverse: bool | None = None
    topic: str = ""
    from_time: datetime | None = None
    after_time: datetime | None = None
    before_time: datetime | None = None
    until_time: datetime | None = None
    after_publication: int = 0
    from_publication: int = 0
    before_publication: int = 0
    until_publication: int = 0
    paged: bool = False


class EventHistoryResult(msgspec.Struct):
    """The result of a GET_EVENTS call while its events are being collected.

    Attributes:
        bound_ids: The publication IDs that must be from the history's current epoch.
        collected: The events, each already in the client's format, so that no step converts more than one page.
        collected_bytes: The size of the payloads in ``collected``.
        last_offset: The offset of the last event that was collected.
        is_over_limit: Whether an event was left out because of ``limit``.
        is_past_end: Whether the scan has passed ``until_ms``, so that the following pages have no events either.
    """

    request: int
    entry: MatchEntry
    topic: str
    limit: int
    until_ms: float
    bound_ids: tuple[int, ...]
    is_paged: bool
    is_newest_first: bool
    channel: str
    options: HistoryOptions
    collected: list[Raw] = msgspec.field(default_factory=list)
    collected_bytes: int = 0
    pages: int = 1
    last_offset: int = 0
    is_over_limit: bool = False
    is_past_end: bool = False


class SessionProcedures:
    """Implements the session meta procedures for one client.

    Attributes:
        testaments: The scope and message of each event to publish when the client is gone.
        _sizes: The size of the arguments of each testament.
    """

    __slots__ = ("_sizes", "testaments", "wamp")

    def __init__(self, wamp: WampProtocol) -> None:
        self.wamp = wamp
        self.testaments: list[tuple[str, Message]] = []
        self._sizes: list[int] = []

    def call(self, message: Call) -> Requested | None:
        """Handle a call to one of these procedures. Return None for any other procedure."""
        handlers = {
            ADD_TESTAMENT: self._add_testament,
            FLUSH_TESTAMENTS: self._flush_testaments,
            GET_EVENTS: self._get_events,
        }
        handler = handlers.get(message.procedure)
        if handler is None:
            return None
        try:
            return handler(message)
        except (BadBody, BadName, Denied, LimitExceeded) as error:
            is_testament_error = self._is_crossbar_exact and isinstance(error, _UnknownScope)
            uri = errors.TESTAMENT_ERROR if is_testament_error else errors.URIS[error.code]
            self.wamp.refuse(Call, message.request, uri, str(error))
            return NOTHING

    @property
    def _is_crossbar_exact(self) -> bool:
        return self.wamp.setting.listener.wamp.is_crossbar_exact

    def will_messages(self) -> list[tuple[float, Message]]:
        """Return each testament with its delay in seconds."""
        return [(SCOPES[scope], message) for scope, message in self.testaments]

    def _add_testament(self, message: Call) -> Requested:
        arguments = self._bind_arguments(message, Testament)
        _check_scope(arguments.scope)
        limits = self.wamp.setting.listener.wamp
        if len(self.testaments) >= limits.testaments_max:
            raise BadBody(f"a session has at most {limits.testaments_max} testaments (wamp.testaments_max)")
        size = len(bytes(message.args)) + len(bytes(message.kwargs))
        if sum(self._sizes) + size > limits.testament_bytes_max:
            text = f"the testaments of a session have at most {limits.testament_bytes_max} bytes"
            raise BadBody(f"{text} (wamp.testament_bytes_max)")

        try:
            body, codec = payload.pack(bytes(arguments.args), bytes(arguments.kwargs))
        except msgspec.DecodeError as error:
            raise BadBody(f"{ADD_TESTAMENT}: {error}") from None
        options = arguments.publish_options or NO_OPTIONS
        name = self.wamp.spelling.name_of(arguments.topic)
        publication = self.wamp.broker.build_publish(name, options, body, codec)
        if self.wamp._check_will is not None:
            self.wamp._check_will(publication)

        self.testaments.append((arguments.scope, publication))
        self._sizes.append(size)
        self.wamp.line.changed()
        if self._is_crossbar_exact:
            # Crossbar returns a random ID, which the event does not have either.
            testament_id = int.from_bytes(self.wamp.setting.random_bytes(7)) % ID_MAX or 1
            self.wamp.write_message(codes.RESULT, message.request, {}, [testament_id])
        else:
            self.wamp.write_message(codes.RESULT, message.request, {})
        return NOTHING

    def _flush_testaments(self, message: Call) -> Requested:
        scope = self._bind_arguments(message, FlushTestaments).scope
        _check_scope(scope)
        remaining = [index for index, (testament_scope, _) in enumerate(self.testaments) if testament_scope != scope]
        count = len(self.testaments) - len(remaining)
        self.testaments = [self.testaments[index] for index in remaining]
        self._sizes = [self._sizes[index] for index in remaining]
        self.wamp.line.changed()
        self.wamp.write_message(codes.RESULT, message.request, {}, [count])
        return NOTHING

    def _get_events(self, message: Call) -> Requested:
        arguments = self._bind_arguments(message, GetEvents)
        entry = self.wamp.broker.topics.get(arguments.subscription)
        if entry is None:
            self.wamp.refuse(Call, message.request, errors.NO_SUCH_SUBSCRIPTION, "no such subscription")
            return NOTHING
        if entry.match != EXACT and not arguments.topic:
            raise BadBody(f"{entry.uri!r} is a pattern, but history is kept per topic; select one with topic=")
        name = self.wamp.spelling.name_of(arguments.topic) if arguments.topic else entry.name
        if not entry.matches(name):
            raise BadBody(f"topic: {arguments.topic!r} is not one of {entry.uri!r}")

        after = max(arguments.after_publication % OFFSETS, arguments.from_publication % OFFSETS - 1, 0)
        before_offset = arguments.before_publication % OFFSETS or OFFSETS
        until_offset = arguments.until_publication % OFFSETS or OFFSETS
        before = min(before_offset, until_offset + 1)
        since = max(_to_unix_ms(arguments.from_time, 0), _to_unix_ms(arguments.after_time, -1) + 1)
        until = min(_to_unix_ms(arguments.until_time, math.inf), _to_unix_ms(arguments.before_time, math.inf) - 1)
        limit = max(1, arguments.limit)
        is_newest_first = arguments.reverse
        if is_newest_first is None:
            is_newest_first = self.wamp.setting.listener.wamp.follows_crossbar
        options = HistoryOptions(
            after=after,
            before=before if before < OFFSETS else 0,
            since_time=int(since),
            backwards=is_newest_first,
            limit=limit if until == math.inf else SCAN_MAX,
            fresh=True,  # WAMP has no way to mark a page as stale.
        )

        bound_ids = (
            arguments.after_publication,
            arguments.from_publication,
            arguments.before_publication,
            arguments.until_publication,
        )
        topic = self.wamp.spelling.uri_of(name)
        events = EventHistoryResult(
            message.request, entry, topic, limit, until, bound_ids, arguments.paged, is_newest_first, name, options
        )
        return (self._request_history(events),)

    def _request_history(self, events: EventHistoryResult) -> Message:
        seq = self.wamp.requests.add(EventHistoryResult, events.request, events)
        return write(kinds.HISTORY, events.options, seq, events.channel)

    def event(self, events: EventHistoryResult, encoded: EncodedMessage) -> None:
        """Collect one publication from a history response, or send the result when the response ends."""
        message = encoded.message
        if not message.flags & kinds.MORE:
            self._send_events(events, read(message, HistoryEnd))
            return

        accepted_at = message.get(kinds.ACCEPTED_AT, 0)
        if accepted_at > events.until_ms:
            events.is_past_end = not events.is_newest_first
            return
        if len(events.collected) >= events.limit:
            events.is_over_limit = True
            return
        events.last_offset = message.get(kinds.OFFSET, 0)
        try:
            args, kwargs = payload.unpack(message)
        except BadBody:
            return  # Skip a publication that has no JSON form, as a replay does.
        if self._is_crossbar_exact:
            entry = self._describe_as_crossbar(events.topic, encoded, (args, kwargs))
        else:
            entry = {
                "timestamp": format_iso_time(accepted_at),
                "subscription": events.entry.id,
                "publication": encoded.publication,
                "details": {"topic": events.topic},
                **({"topic": events.topic} if self.wamp.setting.listener.wamp.follows_crossbar else {}),
                "args": Raw(args or b"[]"),
                "kwargs": Raw(kwargs or b"{}"),
            }

        try:
            prepared = self._prepare_entry(entry, events.is_paged)
        except BadBody as error:
            text = f"a stored event of {events.channel!r} was not sent to a client that is unable to receive it"
            self.wamp.setting.warn("wamp event", f"{text}: {error}")
            self.wamp.line.lost("unsuitable", events.channel)
            return
        events.collected.append(prepared)
        events.collected_bytes += len(message.body)

    def _prepare_entry(self, entry: dict[str, Any], is_paged: bool) -> Raw:
        """Convert an event to the client's format. Raises ``BadBody`` if the client is unable to receive it."""
        prepared = self.wamp.serializer.prepare(msgspec.json.encode(entry))
        # The entry is checked at the depth that it will have in the result.
        reason = self.wamp.result_decoding_error({"events": [prepared]} if is_paged else [prepared])
        if reason:
            raise BadBody(reason)
        return prepared

    def _send_events(self, events: EventHistoryResult, end: HistoryEnd) -> None:
        for bound_id in events.bound_ids:
            # An offset from another epoch can skip any number of events. A bare offset, such as 0, names no epoch.
            if bound_id >= OFFSETS and bound_id // OFFSETS != epoch_hash_of(end.epoch):
                reason = (
                    f"publication {bound_id} is not from the current history of {events.topic}, which may have lost "
                    "events or started again; repeat the call without that ID"
                )
                self.wamp.refuse(Call, events.request, errors.HISTORY_UNAVAILABLE, reason)
                return

        if not events.is_paged and _next_id(events, end) is not None and len(events.collected) < events.limit:
            self._read_next_page(events, end)
            return

        result = {"events": events.collected, "next": _next_id(events, end)} if events.is_paged else events.collected
        if not self.wamp.write(self.wamp.serializer.write((codes.RESULT, events.request, {}, [result]))):
            self.wamp.refuse_oversized(Call, events.request)

    def _read_next_page(self, events: EventHistoryResult, end: HistoryEnd) -> None:
        if events.pages >= PAGES_MAX or events.collected_bytes > self.wamp.setting.limits.frame_bytes_max:
            reason = f"too many events of {events.topic} for one call; lower its limit, or pass paged=true"
            self.wamp.refuse(Call, events.request, errors.uri_for(LimitExceeded.code), reason)
            return

        events.pages += 1
        events.bound_ids = (_publication_id(end, end.next),)  # The next page must be from the same epoch.
        position = {"before" if events.is_newest_first else "after": end.next}
        events.options = msgspec.structs.replace(events.options, limit=SCAN_MAX, **position)
        self.wamp.tell_core_in_turn(self._request_history(events))

    def _describe_as_crossbar(self, topic: str, encoded: EncodedMessage, parts: payload.Parts) -> dict[str, Any]:
        """Describe a stored event. Unlike Crossbar, this names its publisher only if subscribers were told it too."""
        publisher = encoded.details("publisher")
        args, kwargs = parts
        return {
            "time_ns": encoded.message.get(kinds.ACCEPTED_AT, 0) * 1_000_000,
            "realm": self.wamp.identity.realm,
            "session_id": publisher.get("publisher"),
            "authid": publisher.get("publisher_authid"),
            "authrole": publisher.get("publisher_authrole"),
            "publication": encoded.publication,
            "topic": topic,
            "args": Raw(args or (b"[]" if kwargs else b"null")),
            "kwargs": Raw(kwargs or b"null"),
        }

    def _bind_arguments(self, message: Call, type_: Any) -> Any:
        """Bind a call's positional and keyword arguments to the fields of ``type_``. Raises ``BadBody``."""
        (args, kwargs), _ = self.wamp.serializer.convert(message.args, message.kwargs)
        try:
            values = msgspec.json.decode(args or b"[]", type=list[Raw])
            named = msgspec.json.decode(kwargs or b"{}", type=dict[str, Raw])
            if self._is_crossbar_exact and "subscription_id" in named:
                named["subscription"] = named.pop("subscription_id")
            arguments = dict(zip(type_.__struct_fields__, values, strict=False)) | named
            return msgspec.json.decode(msgspec.json.encode(arguments), type=type_)
        except msgspec.DecodeError as error:
            raise BadBody(f"{message.procedure}: {error}") from None


def _next_id(events: EventHistoryResult, end: HistoryEnd) -> int | None:
    """Return the publication ID from which to continue reading, or None if the result is complete."""
    if events.is_over_limit:
        offset = events.last_offset
    elif end.next and not events.is_past_end:
        offset = end.next
    else:
        return None
    return _publication_id(end, offset)


def _publication_id(end: HistoryEnd, offset: int) -> int:
    return epoch_hash_of(end.epoch) * OFFSETS + offset % OFFSETS


def format_iso_time(unix_ms: float) -> str:
    """Format a Unix time in milliseconds as WAMP's ISO 8601 timestamp."""
    return datetime.fromtimestamp(unix_ms / 1000, UTC).isoformat(timespec="milliseconds").replace("+00:00", "Z")


def _to_unix_ms(time: datetime | None, default: float) -> float:
    """Convert a time to Unix milliseconds, assuming UTC if it has no time zone."""
    if time is None:
        return default
    if time.tzinfo is None:
        time = time.replace(tzinfo=UTC)
    return time.timestamp() * 1000


def _check_scope(scope: str) -> None:
    if scope not in SCOPES:
        raise _UnknownScope(f"scope: one of {', '.join(SCOPES)}, not {scope!r}")
