"""Maps Cable's message kinds, properties and status codes to relay's names, metadata and errors.

Cable is a third-party messaging server. Its message kinds and property keys are numbers, which are mapped as follows:

- A message of kind 3 becomes a push named ``cable.3``. If the message is published to a channel instead, the kind is
  stored in the metadata key ``cable.kind``.
- Property 7 becomes the metadata key ``cable.7``. Properties 1 (user) and 2 (channel) give the message's destination.
- A broadcast is marked with the metadata key ``cable.to``. relay normally adds the recipient's name to a push as
  property 1, but does not do so for a broadcast.

A client sees a name such as ``user.a%2Eb`` unchanged, but each ``%`` that it sends is escaped. It can therefore publish
to such a channel only while it is subscribed to exactly that one, and cannot call a procedure with such a name.
"""

from __future__ import annotations

from typing import Final

from relay import errors
from relay.compat.cable.protocol.packets import Properties
from relay.dialects.length_prefixed import parse_integer
from relay.dialects.payloads import is_json, text_or_raw
from relay.wire import kinds
from relay.wire.message import Message

PREFIX: Final = "cable."
KIND: Final = "cable.kind"
TO_ALL: Final = {"cable.to": "all"}
NAMES: Final = tuple(f"{PREFIX}{number}" for number in range(256))
"""relay's name for each Cable message kind or property key, indexed by its number."""
NUMBER_BY_NAME: Final = {name: number for number, name in enumerate(NAMES)}
KIND_BYTE_BY_NAME: Final = {name: bytes((number,)) for name, number in NUMBER_BY_NAME.items()}

ACCEPTED, AUTH_FAILED, SERVER_ERROR = 0, 1, 3
"""CONNACK result codes."""
INVALID_PACKET: Final = 6
INTERNAL_ERROR: Final = 7
CLOSE_CODES: Final = {
    kinds.NORMAL: 0,
    kinds.KICKED: 1,
    kinds.IDLE: 3,
    kinds.UNAUTHORIZED: 4,
    kinds.EXPIRED: 4,
    kinds.REVOKED: 4,
    kinds.HANDSHAKE_TIMEOUT: 5,
    kinds.PROTOCOL: INVALID_PACKET,
    kinds.TOO_LARGE: INVALID_PACKET,
    kinds.REPLACED: 8,
    kinds.DRAIN: 9,
    kinds.SLOW_CONSUMER: 10,
    kinds.RATE: 10,
    kinds.LIMIT: 10,
}

OK: Final = 200
FAILED: Final = 102
STATUS_BY_ERROR: Final = {
    errors.NotFound.code: 100,
    errors.NoProvider.code: 100,
    errors.NoReceiver.code: 100,
    errors.Unauthenticated.code: 101,
    errors.Expired.code: 101,
    errors.BadBody.code: 103,
    errors.Denied.code: 104,
    errors.Refused.code: 104,
    errors.BadName.code: 255,
    errors.Unsupported.code: 255,
}
ERROR_BY_STATUS: Final = {status: code for code, status in reversed(STATUS_BY_ERROR.items())}
"""Maps each Cable status to a relay error.

If several errors in ``STATUS_BY_ERROR`` share a status, the first is used.
"""


def guess_codec(payload: bytes) -> int:
    """Guess a payload's codec: JSON for a JSON object or array, text for other UTF-8, and otherwise raw."""
    if not payload:
        return kinds.RAW
    if payload[0] in b"{[" and is_json(payload):
        return kinds.JSON
    return text_or_raw(payload)


def metadata_of(properties: Properties) -> dict[str, str]:
    """Convert Cable properties to relay metadata."""
    return {NAMES[key]: value for key, value in properties.items()}


def properties_of(message: Message) -> Properties:
    """Convert a message's metadata to Cable properties."""
    metadata = message.get(kinds.METADATA) or {}
    return {NUMBER_BY_NAME[key]: value for key, value in metadata.items() if key in NUMBER_BY_NAME}


def kind_of(message: Message) -> int:
    """Return the Cable message kind of a push or event, or 0 if it has none."""
    metadata = message.get(kinds.METADATA) or {}
    declared = parse_integer(metadata.get(KIND, ""))
    if declared is not None and 0 <= declared < len(NAMES):
        return declared
    if message.kind == kinds.PUSH:
        return NUMBER_BY_NAME.get(message.name, 0)
    return 0
