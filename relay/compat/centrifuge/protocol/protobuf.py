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

from relay.compat.centrifuge.protocol import commands as c
from relay.compat.centrifuge.protocol.codes import BAD_COMMAND, CentrifugeProtocolError
from relay.compat.centrifuge.protocol.filters import Filter
from relay.wire.protobuf_fields import LENGTH, Malformed, read_fields, read_varint, sized, varint

NUMBER: Final = "number"
SIGNED: Final = "signed"
FLAG: Final = "flag"
TEXT: Final = "text"
BYTES: Final = "bytes"
LIST: Final = "list of "
MAP: Final = "map of "
"""Put ``LIST`` or ``MAP`` before a type to name a list or map of values of that type. Map keys are strings."""

Table = dict[int, tuple[str, str]]
"""Maps field numbers to a name and a type, which is one of the constants above or the name of another table."""

RECEIVED: Final[dict[str, tuple[type, Table]]] = {
    "command": (
        c.Command,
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
        c.Connect,
        {
            1: ("token", TEXT),
            2: ("data", BYTES),
            3: ("subs", f"{MAP}subscribe"),
            4: ("name", TEXT),
            5: ("version", TEXT),
        },
    ),
    "subscribe": (
        c.Subscribe,
        {
            1: ("channel", TEXT),
            2: ("token", TEXT),
            3: ("recover", FLAG),
            6: ("epoch", TEXT),
            7: ("offset", NUMBER),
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
    "unsubscribe": (c.Unsubscribe, {1: ("channel", TEXT)}),
    "publish": (c.Publish, {1: ("channel", TEXT), 2: ("data", BYTES)}),
    "presence": (c.Presence, {1: ("channel", TEXT)}),
    "presence_stats": (c.PresenceStats, {1: ("channel", TEXT)}),
    "history": (c.History, {1: ("channel", TEXT), 7: ("limit", SIGNED), 8: ("since", "since"), 9: ("reverse", FLAG)}),
    "since": (c.Since, {1: ("offset", NUMBER), 2: ("epoch", TEXT)}),
    "send": (c.Send, {1: ("data", BYTES)}),
    "rpc": (c.Rpc, {1: ("data", BYTES), 2: ("method", TEXT)}),
    "refresh": (c.Refresh, {1: ("token", TEXT)}),
    "sub_refresh": (c.SubRefresh, {1: ("channel", TEXT), 2: ("token", TEXT)}),
    "emulation": (c.Emulation, {1: ("node", TEXT), 2: ("session", TEXT), 3: ("data", BYTES)}),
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
        9: ("subscribe", "place"),
        11: ("disconnect", "disconnected"),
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
    "place": {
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
    at = found = 0
    while at < len(data):
        found += 1
        if found > commands_max:
            raise c.too_many(commands_max)
        try:
            size, start = read_varint(data, at)
            at = start + size
            if at > len(data):
                raise CentrifugeProtocolError(BAD_COMMAND, "the frame ends in the middle of a command")
            command = _message(data[start:at], "command")
        except Malformed as error:
            raise CentrifugeProtocolError(BAD_COMMAND, str(error)) from None
        except RecursionError:
            raise CentrifugeProtocolError(BAD_COMMAND, "invalid command: the filter is nested too deeply") from None
        yield c.checked(command, not size)


def emulation(data: bytes) -> c.Emulation:
    """Decode the body of a request to ``/emulation``. Raises ``CentrifugeProtocolError`` if it is malformed.

    A client posts its commands there if its transport, such as server-sent events, can only receive.
    """
    try:
        found: c.Emulation = _message(data, "emulation")
    except Malformed as error:
        raise CentrifugeProtocolError(BAD_COMMAND, str(error)) from None
    return found


def write(document: dict[str, Any]) -> bytes:
    """Encode a length-prefixed reply."""
    return sized(_written(document, "reply"))


def _message(data: bytes, table: str) -> Any:
    type_, known = RECEIVED[table]
    found: dict[str, Any] = {}
    for number, value in read_fields(data):
        if number not in known:
            continue
        name, kind = known[number]
        if kind.startswith(MAP):
            entry = dict(read_fields(_bytes(value)))
            key = _value(entry.get(1, b""), TEXT)
            found.setdefault(name, {})[key] = _value(entry.get(2, b""), kind.removeprefix(MAP))
        elif kind.startswith(LIST):
            found.setdefault(name, []).append(_value(value, kind.removeprefix(LIST)))
        else:
            found[name] = _value(value, kind)
    try:
        return msgspec.convert(found, type_)
    except msgspec.ValidationError as error:
        raise CentrifugeProtocolError(BAD_COMMAND, f"invalid command: {error}") from None


def _value(value: int | bytes, kind: str) -> Any:
    if kind in (NUMBER, SIGNED, FLAG):
        if not isinstance(value, int):
            raise CentrifugeProtocolError(BAD_COMMAND, "a number expected")
        if kind == FLAG:
            return bool(value)
        return value - 2**64 if kind == SIGNED and value >= 2**63 else value
    data = _bytes(value)
    if kind == BYTES:
        return Raw(data)
    if kind == TEXT:
        try:
            return data.decode()
        except UnicodeDecodeError:
            raise CentrifugeProtocolError(BAD_COMMAND, "a string is not valid UTF-8") from None
    return _message(data, kind)


def _bytes(value: int | bytes) -> bytes:
    if isinstance(value, int):
        raise CentrifugeProtocolError(BAD_COMMAND, "bytes expected")
    return value


def _written(document: dict[str, Any], table: str) -> bytes:
    known = SENT[table]
    parts = []
    for name, value in document.items():
        number, kind = known[name]
        if kind in (NUMBER, FLAG):
            if value:
                parts.append(varint(number << 3) + varint(int(value)))
            continue
        if kind.startswith(MAP):
            inner = kind.removeprefix(MAP)
            values = [b"\x0a" + sized(key.encode()) + b"\x12" + sized(_one(each, inner)) for key, each in value.items()]
        else:
            inner = kind.removeprefix(LIST)
            values = [_one(each, inner) for each in (value if inner != kind else [value])]
        parts += [varint(number << 3 | LENGTH) + sized(each) for each in values]
    return b"".join(parts)


def _one(value: Any, kind: str) -> bytes:
    if kind == TEXT:
        return str(value).encode()
    if kind == BYTES:
        return bytes(value) if isinstance(value, Raw) else msgspec.json.encode(value)
    return _written(value, kind)
