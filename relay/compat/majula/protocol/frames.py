"""Encodes and decodes the messages between Majula nodes.

Each message is a JSON object, split into fragments::

    u8 type (2: last fragment, 4: more follow) │ u24 big-endian length │ chunk

The first message in each direction is a registration. Its ``Data`` is ``NODE|SECONDS|NONCE|`` followed by the HMAC-MD5
of those three fields.
"""

from __future__ import annotations

import hmac
from typing import Annotated, Final

import msgspec

from relay.errors import BadBody, RemoteProtocolError

HEAD_BYTES: Final = 4
LAST: Final = 2
MORE: Final = 4
TTL: Final = 100
"""The hop limit of a new message."""
NODE_CHARACTERS_MAX: Final = 60
"""The maximum length of a node ID. Together with the prefix ``majula:``, the ID must fit in 255 bytes."""

HEARTBEAT: Final = 0
COST_REQUEST: Final = 1
COST_ACK: Final = 2
QUIT: Final = 3
HELLO: Final = 4
REGISTER: Final = 5
TOPIC_INIT: Final = 7
TOPIC_EXIT: Final = 8
PUBLISH: Final = 9
TOPICS: Final = 10
REQUEST: Final = 11
RESPONSE: Final = 12
SERVICES: Final = 13
P2P: Final = 14
DATA: Final = 15
ACK: Final = 16
CLOSE: Final = 17
RESEND: Final = 18
RAFT_GROUPS: Final = 22
RAFT: Final = 23
FLOODED: Final = frozenset((TOPIC_INIT, TOPIC_EXIT, TOPICS, SERVICES, 19, 20, RAFT_GROUPS))
"""The message types that are flooded to all nodes.

Types 19 and 20 belong to Majula's Raft implementation. relay forwards them without handling them.
"""

NodeId = Annotated[str, msgspec.Meta(max_length=NODE_CHARACTERS_MAX)]
Int64 = Annotated[int, msgspec.Meta(ge=-(2**63), le=2**63 - 1)]


class Frame(msgspec.Struct, rename="pascal", gc=False):
    """A message between nodes. ``route`` is the next hop, and ``entity`` is the provider that a request is for."""

    type: int
    data: str = ""
    bundle_to: list[str] | None = None
    entity: str = ""
    source: NodeId = msgspec.field(default="", name="From")
    to: NodeId = ""
    route: NodeId = ""
    ttl: Annotated[int, msgspec.Meta(ge=-(2**15), lt=2**15)] = msgspec.field(default=0, name="TTL")
    lost: bool = False
    version_seq: Annotated[int, msgspec.Meta(ge=0)] = 0
    last_sender: str = ""
    invoke_id: Int64 = 0


_KEYS: Final = {key.lower(): key for key in Frame.__struct_encode_fields__}
_decode: Final = msgspec.json.Decoder(Frame).decode
DECODE_ERRORS: Final = (msgspec.DecodeError, UnicodeError, RecursionError)


def read(data: bytes) -> Frame:
    """Decode a reassembled message. Keys are case-insensitive, as in Go. Raises ``RemoteProtocolError``."""
    try:
        try:
            return _decode(data)
        except msgspec.ValidationError:
            document = msgspec.json.decode(data, type=dict)
            fields = {_KEYS.get(key.lower(), key): value for key, value in document.items() if value is not None}
            return msgspec.convert(fields, Frame)
    except DECODE_ERRORS as error:
        raise RemoteProtocolError(f"invalid Majula message: {error}") from None


def write(frame: Frame, fragment_bytes: int) -> bytes:
    """Encode ``frame`` as fragments of at most ``fragment_bytes`` each, including their headers."""
    data = msgspec.json.encode(frame)
    chunk_bytes = fragment_bytes - HEAD_BYTES
    parts = []
    for offset in range(0, len(data), chunk_bytes):
        chunk = data[offset : offset + chunk_bytes]
        fragment_type = MORE if offset + chunk_bytes < len(data) else LAST
        header = (fragment_type << 24 | len(chunk)).to_bytes(HEAD_BYTES)
        parts += [header, chunk]
    return b"".join(parts)


def decode_data[T](frame: Frame, type_: type[T]) -> T:
    """Decode the JSON in a message's ``Data``. Raises ``BadBody`` if it is invalid."""
    try:
        return msgspec.json.decode(frame.data, type=type_)
    except DECODE_ERRORS as error:
        raise BadBody(f"Data of a message of type {frame.type}: {error}") from None


def json_frame(type_: int, value: object, entity: str = "", invoke_id: int = 0) -> Frame:
    """Build a message whose ``Data`` is ``value`` encoded as JSON."""
    return Frame(type_, msgspec.json.encode(value).decode(), entity=entity, invoke_id=invoke_id)


def is_valid_node_id(text: str) -> bool:
    """Return whether ``text`` is a node ID for which relay can create a session."""
    return 0 < len(text) <= NODE_CHARACTERS_MAX and text.isprintable()


def build_registration(node: str, token: str, unix_s: int, nonce: int) -> Frame:
    """Build the signed registration that opens a link."""
    signed = f"{node}|{unix_s}|{nonce}"
    return Frame(REGISTER, f"{signed}|{_signature(signed, token)}", source=node)


def verify_registration(frame: Frame, token: str) -> int:
    """Verify a registration and return the Unix time at which it was signed. Raises ``RemoteProtocolError``."""
    parts = frame.data.split("|")
    if frame.type != REGISTER or len(parts) != 4:
        raise RemoteProtocolError("a register is expected first: Type 5 with NODE|SECONDS|NONCE|SIGNATURE")

    node, seconds, nonce, signature = parts
    expected_signature = _signature(f"{node}|{seconds}|{nonce}", token)
    if not hmac.compare_digest(signature.encode(), expected_signature.encode()):
        raise RemoteProtocolError("the register is signed with another token (majula.token)")
    if node != frame.source or not is_valid_node_id(node):
        raise RemoteProtocolError("From of the register must be the signed node id, in printable characters")
    if not (seconds.isascii() and seconds.isdigit() and len(seconds) < 20):
        raise RemoteProtocolError("the time in the register is not a number of seconds")
    return int(seconds)


def _signature(signed: str, token: str) -> str:
    return hmac.digest(token.encode(), signed.encode(), "md5").hex()
