"""Encodes relay's frames as Protocol Buffers messages, for sessions over gRPC.

See ``docs/integrations/grpc.md``, "Sessions". Every frame in ``docs/reference/protocol.md`` corresponds to exactly one
Protocol Buffers message. The Protocol Buffers field numbers are derived from the numbers of relay's flags and fields,
so they never change::

    1 to 7     kind, seq, name, body (JSON), text, data and codec, in that order
    16 + n     the flag with bit number n
    100 + n    the frame field with ID n
"""

from __future__ import annotations

from typing import Any, Final

from google.protobuf.message import DecodeError

from relay.errors import BadBody, BadName, RemoteProtocolError
from relay.wire import kinds
from relay.wire.binary import FIELD_SECTION_BYTES_MAX, NAME_BYTES_MAX, write_fields
from relay.wire.grpc_lengths import add_length_prefix
from relay.wire.grpc_shapes import FIELD_BASE, FLAG_BASE, FRAMES
from relay.wire.kinds import FIELDS, FLAGS, OFF_WIRE
from relay.wire.message import Fields, Message
from relay.wire.protobuf import GeneratedClasses

Frame: Final[Any] = GeneratedClasses(FRAMES)["Frame"]

KIND, SEQ, NAME, BODY, TEXT, DATA, CODEC = range(1, 8)
_CODECS: Final = {BODY: kinds.JSON, TEXT: kinds.TEXT}
_MAP_FIELDS: Final = frozenset(number for number, (_, type_) in FIELDS.items() if type_ == "map")
_VALIDATED_FIELDS: Final = frozenset(
    number for number, (_, type_) in FIELDS.items() if type_ in ("map", "filters", "outcome")
)
"""The fields that ``read`` always validates. Other fields are validated only if the frame could exceed a size limit."""
_SHORT_FRAME_BYTES: Final = 255
_SENDER_ATTRIBUTES: Final = (("from_user", "user"), ("from_session", "session"), ("from_device", "device"))
_SENDER_FIELDS: Final = frozenset((kinds.FROM_USER, kinds.FROM_SESSION, kinds.FROM_DEVICE, kinds.FROM_REALM))


def write(message: Message) -> bytes:
    """Encode ``message`` with a length prefix. Raises ``BadName`` or ``BadBody``."""
    values: dict[str, Any] = {}
    sender = message.sender
    if sender is not None:
        for name, attribute in _SENDER_ATTRIBUTES:
            value = getattr(sender, attribute)
            if value:
                values[name] = value

    fields = message.fields
    if fields is not None:
        for number, value in fields.items():
            if number in OFF_WIRE or (sender is not None and number in _SENDER_FIELDS):
                continue
            if number not in FIELDS:
                raise BadBody(f"there is no field {number}")
            values[FIELDS[number][0]] = value
    if message.flags:
        values.update((name, True) for flag, name in FLAGS.items() if message.flags & flag)

    body = message.body
    codec = message.codec
    if codec in (kinds.JSON, kinds.TEXT) and not (fields and fields.get(kinds.FILTERS)):
        try:
            values["body" if codec == kinds.JSON else "text"] = body.decode()
        except UnicodeDecodeError:
            values.update(data=body, codec=codec)
    elif body or codec:
        values.update(data=body, codec=codec)

    try:
        data: bytes = Frame(kind=message.kind, seq=message.seq, name=message.name, **values).SerializeToString()
    except UnicodeEncodeError:
        raise BadName("the name is not UTF-8") from None
    except (TypeError, ValueError) as error:
        raise BadBody(f"a field has a wrong value: {error}") from None
    return add_length_prefix(data)


def read(data: bytes) -> Message:
    """Decode a message without its length prefix. Raises ``RemoteProtocolError``."""
    try:
        frame = Frame.FromString(data)
    except DecodeError as error:
        raise RemoteProtocolError(f"not a message of the type relay.v1.Frame: {error}") from None

    message = Message(frame.kind, frame.name)
    fields: Fields = {}
    body_count = 0
    for field, value in frame.ListFields():
        number = field.number
        if number > FIELD_BASE:
            number -= FIELD_BASE
            # A presence-only field that is false counts as absent.
            if value is not False:
                fields[number] = _convert_field(number, value)
        elif number >= FLAG_BASE:
            message.flags |= 1 << (number - FLAG_BASE)
        elif number in _CODECS:
            message.body = value.encode()
            message.codec = _CODECS[number]
            body_count += 1
        elif number == DATA:
            message.body = value
            message.codec = frame.codec
            body_count += 1
        elif number == SEQ:
            message.seq = value

    _check_frame(message, body_count)
    if len(data) > NAME_BYTES_MAX and len(message.name.encode()) > NAME_BYTES_MAX:
        message.name = ""
        fields[kinds.REFUSE] = f"the name has more than {NAME_BYTES_MAX} bytes"
    if fields:
        message.fields = fields
    if len(data) > _SHORT_FRAME_BYTES or not _VALIDATED_FIELDS.isdisjoint(fields):
        # Every frame must also be representable in the binary form.
        try:
            if len(write_fields(fields)) > FIELD_SECTION_BYTES_MAX:
                raise RemoteProtocolError(f"the fields have more than {FIELD_SECTION_BYTES_MAX} bytes")
        except BadBody as error:
            raise RemoteProtocolError(str(error)) from None
    return message


def _check_frame(message: Message, body_count: int) -> None:
    if not 0 < message.kind < 256:
        raise RemoteProtocolError("a frame without a kind")
    if not 0 <= message.codec < 256:
        raise RemoteProtocolError("a codec is a number below 256")
    if body_count > 1:
        raise RemoteProtocolError("give only one of body, text and data")


def _convert_field(number: int, value: Any) -> Any:
    if number in _MAP_FIELDS:
        return dict(value)
    return tuple(value) if number == kinds.FILTERS else value
