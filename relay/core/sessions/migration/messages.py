"""What nodes say to each other about a session that moves, as JSON: options of subscriptions are kept so."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import Any, Final

import attrs
import msgspec

from relay.config.auth import Permit
from relay.core.identity import Identity
from relay.core.permissions import permissions_for
from relay.core.queues.migration import ConsumerRecord
from relay.core.sessions.stale_messages import GONE
from relay.wire import kinds
from relay.wire.binary import decode_frame, encode_frame
from relay.wire.handshake import Members, SubscribeOptions
from relay.wire.message import Message

CHUNK_BYTES: Final = 131_072
"""Messages of a session are sent in parts of about this."""
EXACT_S: Final = 2.0
"""Longer than an election. After this a gap in a history, which its offsets show, is better than a session lost."""
LENGTH_BYTES: Final = 4
FIELDS: Final = tuple(each.name for each in attrs.fields(Identity))

ENTER: Final = 1
KEPT: Final = 2
LEFT: Final = 3
LATE: Final = 4
CLOSE: Final = 5
CLEAR: Final = 6
"""Steps, as ``seq`` of the answers to ``take``: who it is; messages that wait for its client; all that is left; what
came for it later; that it is to be closed; and that every node has what it said here."""


class TakeoverRequest(msgspec.Struct, frozen=True):
    """Which session: by its id and the hash of the client's secret (none: its node has offered it), or that of a
    ``device``, with realm and user, which has proved who it is to the node that asks. ``received``: how many of its
    frames the client has. ``move``: the name of this attempt; ``waited_s``: the age of the client's hello;
    ``given_up``: it is not taken but ended, as its client begins another."""

    session: str = ""
    secret: bytes = b""
    received: int | None = None
    device: tuple[str, str, str] | None = None
    move: str = ""
    waited_s: float = 0.0
    given_up: bool = False

    @property
    def exact(self) -> bool:
        """Whether it does not move from or to a node that lags behind the histories."""
        return self.waited_s < EXACT_S

    @property
    def name(self) -> str:
        """What nodes tell each other of where it is."""
        return self.session if self.device is None else name_of(*self.device)


class IdentityRecord(msgspec.Struct, frozen=True):
    """An ``Identity``: what it may, and whatever else there is to say."""

    permit: Permit
    said: dict[str, Any]

    @classmethod
    def of(cls, identity: Identity) -> IdentityRecord:
        """All of it."""
        said = {name: getattr(identity, name) for name in FIELDS if name != "permissions"}
        return cls(identity.permissions.permit, said)

    def identity(self) -> Identity:
        """The opposite; a node of another version may say more, or less."""
        said = {name: value for name, value in self.said.items() if name in FIELDS}
        said["subscriptions"] = tuple(said.get("subscriptions", ()))
        return Identity(permissions=permissions_for(self.permit, said["user"]), **said)


class SubscriptionRecord(msgspec.Struct, frozen=True):
    """A subscription. ``ends_at``: when its permission does, as Unix time."""

    name: str
    options: SubscribeOptions
    since: int
    id: str
    ends_at: float | None


class RegistrationRecord(msgspec.Struct, frozen=True):
    """A procedure that it answers."""

    name: str
    prefix: str
    policy: str
    weight: int
    since_ms: int
    concurrency: int
    labels: tuple[str, ...] = ()
    keys: dict[str, int] = {}


class InitialState(msgspec.Struct, frozen=True):
    """A session that begins to move. ``node`` begins the ids of the sessions where it was. ``dialect``: which keeps a
    memory of it; '' for relay's own."""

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


class WillRecord(msgspec.Struct, frozen=True):
    """What is to be published ``at_s``: a delay, or Unix time; None: at the end of the session."""

    at_s: float | None
    frame: bytes

    @classmethod
    def of(cls, left: tuple[float, Message]) -> WillRecord:
        """As ``Wills`` has it."""
        return cls(None if left[0] == math.inf else left[0], encode_frame(left[1]))

    def left(self) -> tuple[float, Message]:
        """The opposite."""
        return (math.inf if self.at_s is None else self.at_s), decode_frame(self.frame)


class FinalState(msgspec.Struct, frozen=True):
    """What is left to say when the session is here no more. ``kept``: how many messages wait for its client; ``calls``:
    pulls of its own that are not answered; ``pending``: those that it answers, with their places among the frames
    sent; ``window_s``: how long it waits for its client yet; ``memory``: what its dialect keeps; ``seen``: whom it was
    told of in the channels that it watches, where the new node may know of others; ``clears``: the step ``CLEAR``
    follows."""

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
    clears: bool = False


class CloseRecord(msgspec.Struct, frozen=True):
    """Why it is to be closed."""

    reason: int
    text: str


def name_of(realm: str, user: str, device: str) -> str:
    """Of the session of a device, as ``TakeoverRequest.name``; no id of a session has a line break."""
    return f"{realm}\n{user}\n{device}"


def step(number: int, said: msgspec.Struct | bytes) -> Message:
    """An answer to ``take``; others follow."""
    body = said if isinstance(said, bytes) else msgspec.json.encode(said)
    return Message(kinds.REPLY, "", body, kinds.RAW, kinds.MORE, number)


def read(message: Message, type_: Any) -> Any:
    """What a step says. Raises ``msgspec.DecodeError``."""
    return msgspec.json.decode(message.body, type=type_)


def pack(messages: Iterable[Message], now_s: float) -> Iterator[bytes]:
    """Messages in parts; one that is worth nothing any more is empty. ``now_s``: as in ``WORTH_UNTIL``."""
    part = bytearray()
    for message in messages:
        until_s = message.get(kinds.WORTH_UNTIL)
        if until_s is not None:
            fields = {**(message.fields or {}), kinds.TTL_MS: max(1, int((until_s - now_s) * 1000))}
            message = msgspec.structs.replace(message, fields=fields)
        frame = b"" if message is GONE else encode_frame(message)
        part += len(frame).to_bytes(LENGTH_BYTES) + frame
        if len(part) >= CHUNK_BYTES:
            yield bytes(part)
            part.clear()
    if part:
        yield bytes(part)


def unpack(part: bytes, now_s: float) -> Iterator[Message]:
    """The opposite."""
    at = 0
    while at < len(part):
        begins = at + LENGTH_BYTES
        at = begins + int.from_bytes(part[at:begins])
        message = decode_frame(part, begins, at) if at > begins else GONE
        if message.fields is not None and kinds.TTL_MS in message.fields and message.kind != kinds.PULL:
            message.fields[kinds.WORTH_UNTIL] = now_s + message.fields[kinds.TTL_MS] / 1000
        yield message
