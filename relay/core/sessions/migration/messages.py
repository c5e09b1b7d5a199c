"""The request with which a node takes over a session, and the replies that carry that session.

They are encoded as JSON, like stored subscription options.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Iterable, Iterator
from typing import Any, Final

import msgspec

from relay.core.queues.migration import ConsumerRecord
from relay.core.sessions.stale_messages import PLACEHOLDER, with_remaining_ttl
from relay.core.sessions.stored.grant_records import GrantRecord
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.errors import Unavailable
from relay.wire import kinds
from relay.wire._masked_repr import masked_repr
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.error_cases import encode_case, restore_case
from relay.wire.handshake import Members, SubscribeOptions
from relay.wire.message import Message

CHUNK_BYTES: Final = 131_072
"""The approximate chunk size for transferring a resume buffer."""
EXACT_S: Final = 2.0
"""How long a migration waits for a node's histories to be up to date. This is longer than a Raft election.

After this time, the migration proceeds anyway. The client may then miss events, and can detect the gap from the
offsets. Such a gap is better than losing the session.
"""
_HEADER: Final = struct.Struct(">I2p")
"""Precedes each frame in a chunk with its length, and the result of ``encode_case``."""

ENTER: Final = 1
BUFFER: Final = 2
LEFT: Final = 3
LATE: Final = 4
CLOSE: Final = 5
CLEAR: Final = 6
CHALLENGE: Final = 7
"""The migration steps, sent as the ``seq`` of the replies to a takeover request.

    ENTER      the initial state
    BUFFER     a chunk of the resume buffer
    LEFT       the final state
    LATE       a message that arrived after the session left
    CLOSE      a request to close the session
    CLEAR      every node has received the session's earlier messages, unless the body is ``UNCONFIRMED``
    CHALLENGE  the only reply if the request must be repeated with the time in the body (see ``lookup``)

Two refusals have a code of their own: ``NotFound`` if the node does not have the session, and ``Gone`` if the request
is stale, because the session has been resumed since.
"""
UNCONFIRMED: Final = b"?"
OVERTAKEN: Final = "the session has gone on over a later connection"


class Challenged(Unavailable):
    """The old node has sent a ``CHALLENGE`` at ``time_s`` on its clock."""

    def __init__(self, time_s: float) -> None:
        super().__init__("the session is connected; confirm that its client is still waiting")
        self.time_s = time_s


class TakeoverRequest(msgspec.Struct, frozen=True):
    """Asks a node to hand over a session, identified either by ID and secret or by device.

    Attributes:
        secret: The hash of the client's resume secret. It is empty if the old node is stopping and has offered the
            session to this node.
        received: The number of frames that the client has received.
        device: The realm, user and device, which the requesting node has authenticated.
        move: The unique name of this migration attempt.
        waited_s: The age of the client's hello.
        given_up: Whether to close the session instead, because its client is starting a new one.
        challenged_s: If this request answers a challenge (see ``lookup``), the time that the challenge contained. It
            was measured on the clock of the challenging node.
        hold_s: If not 0, the session stays where it is for at least this long, because its client will try again.
    """

    session: str = ""
    secret: bytes = b""
    received: int | None = None
    device: tuple[str, str, str] | None = None
    move: str = ""
    waited_s: float = 0.0
    given_up: bool = False
    challenged_s: float | None = None
    hold_s: float = 0.0

    @property
    def exact(self) -> bool:
        """Whether the migration must fail if either node is behind in delivering the shared histories.

        This applies only to a session whose positions in them are not all known.
        """
        return self.waited_s < EXACT_S

    @property
    def name(self) -> str:
        """The name under which the session's location is announced to the cluster."""
        return self.session if self.device is None else device_session_name(*self.device)

    def __repr__(self) -> str:
        return masked_repr(self, "secret")


class SubscriptionRecord(msgspec.Struct, frozen=True):
    """One of the session's subscriptions.

    Attributes:
        token: The identity in the subscription's token, or None if it was made without a token.
        is_requested: See ``Subscription``.
    """

    name: str
    options: SubscribeOptions
    since: int
    id: str
    token: IdentityRecord | None = None
    is_requested: bool = False


class RegistrationRecord(msgspec.Struct, frozen=True):
    """One of the session's procedure registrations."""

    name: str
    prefix: str
    policy: str
    weight: int
    since_ms: int
    concurrency: int
    labels: tuple[str, ...] = ()
    keys: dict[str, int] = {}


class InitialState(msgspec.Struct, frozen=True):
    """The session state sent at the start of a migration.

    Attributes:
        node: The old node's session ID prefix.
        dialect: The protocol that holds state for the session, or "" for relay's own.
        has_positions: Whether the final state will have a position for every history. If so, the new node need not
            catch up with the histories.
        reasons: The result of ``dump_reasons``.
    """

    id: str
    node: str
    proved: IdentityRecord
    device: str
    placed: bool
    asleep: bool
    awaited: bool
    started_at: float
    secret: bytes
    next_seq: int
    subscriptions: tuple[SubscriptionRecord, ...]
    groups: tuple[str, ...]
    registrations: tuple[RegistrationRecord, ...]
    dialect: str = ""
    has_positions: bool = False
    reasons: dict[str, GrantRecord] = {}

    def __repr__(self) -> str:
        return masked_repr(self, "secret")


class WillRecord(msgspec.Struct, frozen=True):
    """A serializable last-will message.

    ``at_s`` is a Unix time if the will is already waiting to be published, and otherwise a delay. None means that the
    will is published when the session ends.
    """

    at_s: float | None
    frame: bytes

    @classmethod
    def of(cls, will: tuple[float, Message]) -> WillRecord:
        """Serialize a (time, message) pair from ``Wills``."""
        at_s, message = will
        return cls(None if at_s == math.inf else at_s, encode_frame(message))

    def to_will(self) -> tuple[float, Message]:
        """Rebuild the (time, message) pair for ``Wills``."""
        return (math.inf if self.at_s is None else self.at_s), decode_frame(self.frame)


class FinalState(msgspec.Struct, frozen=True):
    """The session state sent when the session leaves its old node.

    Attributes:
        kept: The number of messages in the resume buffer.
        calls: The sequence numbers of the pending calls that the session has made.
        pending: The sequence number and frame number of each call that the session must answer.
        window_s: The remaining resume window.
        memory: The protocol adapter's state.
        seen: The members of each channel whose presence the session watches, as its client knows them.
        positions: For each subscription to a shared history, the epoch and offset of the last event sent.
        lagging: Whether the old node could not confirm that it was up to date with the shared histories.
        has_gap: Whether the session may have missed live messages, and its client has not been told.
        announced: The number with which the session's location was last announced to all nodes (see ``fences``), or 0
            if it has never been announced.
        services: The state that each of ``Hub.migrating_services`` holds for the session.
        seen_matches: Like ``seen``, for the occupied channels of each watched pattern. It is sent only if the old node
            may have missed events.
    """

    sent: int
    handed: int
    received: int
    kept: int
    calls: tuple[int, ...]
    pending: tuple[tuple[int, int], ...]
    consumed: tuple[ConsumerRecord, ...]
    will: WillRecord | None
    wills: tuple[WillRecord, ...]
    window_s: float
    memory: dict[str, bytes] | None = None
    seen: dict[str, Members] = {}
    positions: dict[str, tuple[str, int]] = {}
    lagging: bool = False
    has_gap: bool = False
    announced: int = 0
    services: dict[str, bytes] = {}
    seen_matches: dict[str, dict[str, Members]] = {}


class CloseRecord(msgspec.Struct, frozen=True):
    """The reason and text with which the new node must close the session."""

    reason: int
    text: str


def device_session_name(realm: str, user: str, device: str) -> str:
    """Return the cluster-wide name of a device's session. It contains newlines, so it cannot equal a session ID."""
    return f"{realm}\n{user}\n{device}"


def step(number: int, payload: msgspec.Struct | bytes) -> Message:
    """Build a partial reply that carries one migration step."""
    body = payload if isinstance(payload, bytes) else msgspec.json.encode(payload)
    return Message(kinds.REPLY, "", body, kinds.RAW, kinds.MORE, number)


def read(message: Message, type_: Any) -> Any:
    """Decode a message's JSON body as ``type_``. Raises ``msgspec.DecodeError``."""
    return msgspec.json.decode(message.body, type=type_)


def pack(messages: Iterable[Message], now_s: float, unix_s: float) -> Iterator[bytes]:
    """Encode messages as chunks of length-prefixed frames. A dropped message becomes an empty frame.

    ``now_s`` is the current time on the clock of ``WORTH_UNTIL``, and ``unix_s`` on that of ``ENDS_AT``.
    """
    chunk = bytearray()
    for message in messages:
        frame = b"" if message is PLACEHOLDER else encode_frame(with_remaining_ttl(message, now_s, unix_s))
        chunk += _HEADER.pack(len(frame), encode_case(message)) + frame
        if len(chunk) >= CHUNK_BYTES:
            yield bytes(chunk)
            chunk.clear()
    if chunk:
        yield bytes(chunk)


def unpack(chunk: bytes, now_s: float, unix_s: float) -> Iterator[Message]:
    """Decode a chunk produced by ``pack``, converting TTLs back to local expiry times."""
    end = 0
    while end < len(chunk):
        length, error_case = _HEADER.unpack_from(chunk, end)
        start = end + _HEADER.size
        end = start + length
        message = decode_frame(chunk, start, end) if length else PLACEHOLDER
        restore_case(message, error_case)
        if message.fields is not None and kinds.TTL_MS in message.fields and message.kind != kinds.PULL:
            ttl_ms = message.fields[kinds.TTL_MS]
            message.fields[kinds.WORTH_UNTIL] = now_s + ttl_ms / 1000
            if message.kind == kinds.EVENT:
                message.fields[kinds.ENDS_AT] = int(unix_s * 1000) + ttl_ms - 1  # An expired one stays expired.
        yield message
