"""Encodes Centrifuge replies and decodes commands in protobuf.

A frame holds any number of length-prefixed messages. The field tables follow definitions/client.proto in
centrifugal/protocol, limited to the fields that relay supports. To support another field, add it to its table. Unknown
fields from clients are ignored.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

import msgspec
from msgspec import Raw

from relay.compat.centrifuge.protocol import commands
from relay.compat.centrifuge.protocol.codes import BAD_COMMAND, CentrifugeProtocolError
from relay.compat.centrifuge.protocol.filters import Filter
from relay.wire.protobuf_fields import LENGTH, Malformed, prefix_with_length, read_fields, read_varint, varint

NUMBER: Final = "number"
SIGNED: Final = "signed"
FLAG: Final = "flag"
TEXT: Final = "text"
BYTES: Final = "bytes"
LIST: Final = "list of "
MAP: Final = "map of "
"""Put ``LIST`` or ``MAP`` before a type to name a list or map of values of that type. Map keys are strings."""
_MAP_KEY_TAG: Final = b"\x0a"
_MAP_VALUE_TAG: Final = b"\x12"

Table = dict[int, tuple[str, str]]
"""Maps field numbers to a name and a type, which is one of the constants above or the name of another table."""

RECEIVED: Final[dict[str, tuple[type, Table]]] = {
    "command": (
        commands.Command,
        {
            1: ("id", NUMBER),
            4: ("connect", "connect"),
            5: ("subscribe", "subscribe"),
            6: ("unsubscribe", "unsubscribe"),
            7: ("publish", "publish"),
            8: ("presence", "presence"),
            9: ("presence_stats", "presence_stats"),
            10: ("history", "history"),
            12: ("send", "send"),
            13: ("rpc", "rpc"),
            14: ("refresh", "refresh"),
            15: ("sub_refresh", "sub_refresh"),
        },
    ),
    "connect": (
        commands.Connect,
        {
            1: ("token", TEXT),
            2: ("data", BYTES),
            3: ("subs", f"{MAP}subscribe"),
            4: ("name", TEXT),
            5: ("version", TEXT),
        },
    ),
    "subscribe": (
        commands.Subscribe,
        {
            1: ("channel", TEXT),
            2: ("token", TEXT),
            3: ("recover", FLAG),
            6: ("epoch", TEXT),
            7: ("offset", NUMBER),
            8: ("data", BYTES),
            11: ("join_leave", FLAG),
            12: ("delta", TEXT),
            13: ("tf", "filter"),
            14: ("flag", NUMBER),
        },
    ),
    "filter": (
        Filter,
        {
            1: ("op", TEXT),
            2: ("key", TEXT),
            3: ("cmp", TEXT),
            4: ("val", TEXT),
            5: ("vals", f"{LIST}{TEXT}"),
            6: ("nodes", f"{LIST}filter"),
        },
    ),
    "unsubscribe": (commands.Unsubscribe, {1: ("channel", TEXT)}),
    "publish": (commands.Publish, {1: ("channel", TEXT), 2: ("data", BYTES)}),
    "presence": (commands.Presence, {1: ("channel", TEXT)}),
    "presence_stats": (commands.PresenceStats, {1: ("channel", TEXT)}),
    "history": (
        commands.History,
        {1: ("channel", TEXT), 7: ("limit", SIGNED), 8: ("since", "since"), 9: ("reverse", FLAG)},
    ),
    "since": (commands.Since, {1: ("offset", NUMBER), 2: ("epoch", TEXT)}),
    "send": (commands.Send, {1: ("data", BYTES)}),
    "rpc": (commands.Rpc, {1: ("data", BYTES), 2: ("method", TEXT)}),
    "refresh": (commands.Refresh, {1: ("token", TEXT)}),
    "sub_refresh": (commands.SubRefresh, {1: ("channel", TEXT), 2: ("token", TEXT)}),
    "emulation": (commands.Emulation, {1: ("node", TEXT), 2: ("session", TEXT), 3: ("data", BYTES)}),
}

_SENT: Final[dict[str, Table]] = {
    "reply": {
        1: ("id", NUMBER),
        2: ("error", "error"),
        4: ("push", "push"),
        5: ("connect", "connected"),
        6: ("subscribe", "subscribed"),
        7: ("unsubscribe", "nothing"),
        8: ("publish", "nothing"),
        9: ("presence", "presence"),
        10: ("presence_stats", "presence_stats"),
        11: ("history", "history"),
        13: ("rpc", "message"),
        14: ("refresh", "refreshed"),
        15: ("sub_refresh", "sub_refreshed"),
    },
    "error": {1: ("code", NUMBER), 2: ("message", TEXT), 3: ("temporary", FLAG)},
    "nothing": {},
    "connected": {
        5: ("data", BYTES),
        1: ("client", TEXT),
        2: ("version", TEXT),
        3: ("expires", FLAG),
        4: ("ttl", NUMBER),
        6: ("subs", f"{MAP}subscribed"),
        7: ("ping", NUMBER),
        8: ("pong", FLAG),
        9: ("session", TEXT),
        10: ("node", TEXT),
    },
    "subscribed": {
        1: ("expires", FLAG),
        2: ("ttl", NUMBER),
        3: ("recoverable", FLAG),
        6: ("epoch", TEXT),
        8: ("recovered", FLAG),
        9: ("offset", NUMBER),
        10: ("positioned", FLAG),
        11: ("data", BYTES),
        12: ("was_recovering", FLAG),
        13: ("delta", FLAG),
    },
    "presence": {1: ("presence", f"{MAP}info")},
    "presence_stats": {1: ("num_clients", NUMBER), 2: ("num_users", NUMBER)},
    "history": {1: ("publications", f"{LIST}pub"), 2: ("epoch", TEXT), 3: ("offset", NUMBER)},
    "refreshed": {1: ("client", TEXT), 2: ("version", TEXT), 3: ("expires", FLAG), 4: ("ttl", NUMBER)},
    "sub_refreshed": {1: ("expires", FLAG), 2: ("ttl", NUMBER)},
    "push": {
        2: ("channel", TEXT),
        4: ("pub", "pub"),
        5: ("join", "member"),
        6: ("leave", "member"),
        7: ("unsubscribe", "unsubscribed"),
        8: ("message", "message"),
        9: ("subscribe", "subscribe_push"),
        11: ("disconnect", "disconnected"),
        12: ("refresh", "refresh_push"),
    },
    "pub": {
        4: ("data", BYTES),
        5: ("info", "info"),
        6: ("offset", NUMBER),
        7: ("tags", f"{MAP}{TEXT}"),
        8: ("delta", FLAG),
        14: ("epoch", TEXT),
    },
    "info": {1: ("user", TEXT), 2: ("client", TEXT), 3: ("conn_info", BYTES), 4: ("chan_info", BYTES)},
    "member": {1: ("info", "info")},
    "unsubscribed": {2: ("code", NUMBER), 3: ("reason", TEXT)},
    "message": {1: ("data", BYTES)},
    "disconnected": {1: ("code", NUMBER), 2: ("reason", TEXT)},
    "refresh_push": {1: ("expires", FLAG), 2: ("ttl", NUMBER)},
    "subscribe_push": {
        1: ("recoverable", FLAG),
        4: ("epoch", TEXT),
        5: ("offset", NUMBER),
        6: ("positioned", FLAG),
        7: ("data", BYTES),
    },
}
SENT: Final = {
    table: {name: (number, type_) for number, (name, type_) in fields.items()} for table, fields in _SENT.items()
}
"""The tables for outgoing messages, keyed by the field names used in JSON."""


def read(data: bytes, commands_max: int) -> Iterator[tuple[int, object]]:
    """Yield the ID and request of each command in a frame, like ``commands.read``."""
    offset = command_count = 0
    while offset < len(data):
        command_count += 1
        if command_count > commands_max:
            raise commands.too_many_commands_error(commands_max)

        try:
            size, start = read_varint(data, offset)
            offset = start + size
            if offset > len(data):
                raise CentrifugeProtocolError(BAD_COMMAND, "the frame ends in the middle of a command")
            command = _decode_message(data[start:offset], "command")
        except Malformed as error:
            raise CentrifugeProtocolError(BAD_COMMAND, str(error)) from None
        except RecursionError:
            raise CentrifugeProtocolError(BAD_COMMAND, "invalid command: the filter is nested too deeply") from None
        yield commands.unpack_command(command, not size)


def decode_emulation(data: bytes) -> commands.Emulation:
    """Decode the body of a request to ``/emulation``. Raises ``CentrifugeProtocolError`` if it is malformed.

    A client posts its commands there if its transport, such as server-sent events, can only receive.
    """
    try:
        request: commands.Emulation = _decode_message(data, "emulation")
    except Malformed as error:
        raise CentrifugeProtocolError(BAD_COMMAND, str(error)) from None
    return request


def write(document: dict[str, Any]) -> bytes:
    """Encode a length-prefixed reply."""
    return prefix_with_length(_encode_message(document, "reply"))


def _decode_message(data: bytes, table: str) -> Any:
    type_, fields = RECEIVED[table]
    values: dict[str, Any] = {}
    for number, value in read_fields(data):
        if number not in fields:
            continue
        name, kind = fields[number]
        if kind.startswith(MAP):
            entry = dict(read_fields(_require_bytes(value)))
            key = _decode_value(entry.get(1, b""), TEXT)
            values.setdefault(name, {})[key] = _decode_value(entry.get(2, b""), kind.removeprefix(MAP))
        elif kind.startswith(LIST):
            values.setdefault(name, []).append(_decode_value(value, kind.removeprefix(LIST)))
        else:
            values[name] = _decode_value(value, kind)

    try:
        return msgspec.convert(values, type_)
    except msgspec.ValidationError as error:
        raise CentrifugeProtocolError(BAD_COMMAND, f"invalid command: {error}") from None


def _decode_value(value: int | bytes, kind: str) -> Any:
    if kind in (NUMBER, SIGNED, FLAG):
        if not isinstance(value, int):
            raise CentrifugeProtocolError(BAD_COMMAND, "a number expected")
        if kind == FLAG:
            return bool(value)
        if kind == SIGNED and value >= 2**63:
            return value - 2**64
        return value

    data = _require_bytes(value)
    if kind == BYTES:
        return Raw(data)
    if kind == TEXT:
        try:
            return data.decode()
        except UnicodeDecodeError:
            raise CentrifugeProtocolError(BAD_COMMAND, "a string is not valid UTF-8") from None
    return _decode_message(data, kind)


def _require_bytes(value: int | bytes) -> bytes:
    if isinstance(value, int):
        raise CentrifugeProtocolError(BAD_COMMAND, "bytes expected")
    return value


def _encode_message(document: dict[str, Any], table: str) -> bytes:
    fields = SENT[table]
    parts = []
    for name, value in document.items():
        number, kind = fields[name]
        if kind in (NUMBER, FLAG):
            if value:
                parts.append(varint(number << 3) + varint(int(value)))
            continue

        if kind.startswith(MAP):
            item_kind = kind.removeprefix(MAP)
            payloads = [
                _MAP_KEY_TAG
                + prefix_with_length(key.encode())
                + _MAP_VALUE_TAG
                + prefix_with_length(_encode_value(item, item_kind))
                for key, item in value.items()
            ]
        elif kind.startswith(LIST):
            item_kind = kind.removeprefix(LIST)
            payloads = [_encode_value(item, item_kind) for item in value]
        else:
            payloads = [_encode_value(value, kind)]
        parts += [varint(number << 3 | LENGTH) + prefix_with_length(payload) for payload in payloads]
    return b"".join(parts)


def _encode_value(value: Any, kind: str) -> bytes:
    if kind == TEXT:
        return str(value).encode()
    if kind == BYTES:
        return bytes(value) if isinstance(value, Raw) else msgspec.json.encode(value)
    return _encode_message(value, kind)
