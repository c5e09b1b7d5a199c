"""Generates the HTTP API reference from the catalog of operations.

Examples are built from the declared types and sample values, and are validated against those types.
"""

from __future__ import annotations

import itertools
import json
from collections.abc import Iterator
from typing import Any, Final

import msgspec
from msgspec import inspect

from relay.admin.rest.openapi import EXAMPLES
from relay.admin.schema.base import Operation
from relay.admin.schema.catalog import OPERATIONS
from relay.test.tools.reference.markdown import docstring, fenced, join, table

WIDTH: Final = 96
INTRODUCTION: Final = """\
# HTTP API reference

Every operation of the HTTP API, with an example request and response. The [guide](../guides/http-api.md) explains keys,
roles and errors. A node serves the same definitions, with their constraints, at `/api/v1/openapi.json`.

The examples use these variables. Their responses show the structure; the values are illustrative.

    API=http://localhost:8080/api/v1
    AUTH="Authorization: Bearer $RELAY_API_KEY"

## Operations
"""
NOW_MS: Final = 1_800_000_000_000
SAMPLES: Final[dict[str, Any]] = {
    "address": "203.0.113.7",
    "answered": 1,
    "backend": "10.0.0.5:8000",
    "body": {"text": "hi"},
    "caller": "ann",
    "channel": "room.1",
    "channels": "room.1",
    "codec": "json",
    "device": "phone",
    "dialect": "json",
    "driver": "builtin",
    "epoch": "5f3a9c1e",
    "file": "relay.yaml",
    "first": 1,
    "id": "9c1e5f3a",
    "last": 1,
    "leader": "1",
    "listener": "web",
    "logger": "relay.core",
    "method": "jwt",
    "node": "1",
    "nodes": "1",
    "offset": 1,
    "pool": "shop",
    "port": 8080,
    "procedure": "price.of",
    "procedures": "price.of",
    "protocols": "http",
    "queue": "jobs",
    "reached": 1,
    "realm": "default",
    "session": "3fa9-1",
    "sessions": 1,
    "addressed": 1,
    "target": "127.0.0.1:22",
    "token": "eyJhbGci…",
    "transport": "websocket",
    "tunnel": "ssh",
    "user": "ann",
    "valid": True,
    "online": True,
    "well": True,
    "changed": True,
    "version": 1,
    "voters": "1",
    "webhook": "audit",
    "count": 1,
    "members": 1,
    "messages": 1,
    "connected": True,
    "here": True,
    "up": True,
    "begun": True,
    "leads": True,
    "member": "voter",
    "weight": 1,
    "level": "debug",
    "configured": "info",
    "time": NOW_MS // 1000,
    "number": 1,
    "policy": "round_robin",
    "url": "https://app.example/",
    "term": 1,
}
"""The value of a field, or of its items, by field name. Other fields are empty, zero or false."""
REQUESTS: Final[dict[str, dict[str, Any]]] = {
    **EXAMPLES,
    "broadcast": {"channels": ["room.1", "room.2"], "text": "hi"},
    "batch": {"steps": [{"publish": {"channel": "room.1", "text": "hi"}}]},
    "channel.list": {"pattern": "room.*"},
    "channel.history": {"limit": 20, "backwards": True},
    "queue.peek": {"dead": True},
    "queue.requeue": {"offsets": [1]},
    "queue.remove": {"offsets": [1]},
    "session.list": {"user": "ann"},
    "session.end": {"user": "ann"},
    "session.refresh": {"user": "ann"},
    "token.revoke": {"user": "ann"},
    "cluster.transfer": {"node": 1},
    "cluster.add": {"node": 4},
    "cluster.promote": {"node": 4},
    "cluster.remove": {"node": 4},
    "trace": {"channel": "room.1"},
    "listener.start": {"listener": "web"},
    "logger.set": {"logger": "relay.core", "level": "debug", "for_s": 600},
    "logger.reset": {"logger": "relay.core"},
    "drain.start": {"over_s": 60},
    "proxy.set": {"table": {"routes": [], "pools": []}},
    "tunnel.open": {"kind": "tcp"},
}
"""The fields of an example request that differ from the samples, or that are optional."""
REPLIES: Final[dict[str, dict[str, Any]]] = {
    "call": {"body": {"price": 3}},
    "batch": {"replies": [{"publish": {"reached": 1}}]},
    "broadcast": {"reached": 2, "missed": []},
    "node.show": {"version": "0.4.0"},
    "listener.stop": {"state": "stopped"},
    "drain.cancel": {"state": "open"},
    "proxy.get": {"table": {"routes": [], "pools": []}},
    "tunnel.open": {"url": "tcp://relay.example:2222"},
    "queue.pause": {"paused": True},
    "cluster.add": {"learners": ["4"]},
    "cluster.promote": {"voters": ["1", "4"]},
}
"""The fields of an example response that differ from the samples."""
PREFERRED: Final = ("up", "listening", "running", "draining", "raft", "cluster")
"""The values to choose from an enumeration, if it has one of them."""
USUALLY_EMPTY: Final = ("missing", "troubles")
TYPE_NAMES: Final = {
    inspect.StrType: "string",
    inspect.IntType: "integer",
    inspect.FloatType: "number",
    inspect.BoolType: "boolean",
    inspect.BytesType: "base64",
    inspect.AnyType: "any",
    inspect.NoneType: "null",
    inspect.DictType: "object",
}

Objects = dict[str, inspect.StructType]


def page() -> str:
    rows = [
        (f"[`{name}`](#{name.replace('.', '')})", f"`{each.permission}`", each.about)
        for name, each in OPERATIONS.items()
    ]
    blocks = [INTRODUCTION, table(("Operation", "Role", "Purpose"), rows)]
    objects: Objects = {}
    for subject, operations in itertools.groupby(OPERATIONS.values(), _subject):
        blocks.append(f"## {subject} operations")
        for operation in operations:
            blocks.extend(_operation(operation, objects))
    blocks.append("## Nested objects")
    described: dict[str, str] = {}
    while remaining := objects.keys() - described.keys():  # Describing an object can discover others.
        for name in remaining:
            about = docstring(objects[name].cls.__doc__)
            described[name] = join(f"### {name} object", about, _fields("Field", objects[name], objects))
    return join(*blocks, *(described[name] for name in sorted(described)))


def _subject(operation: Operation[Any, Any]) -> str:
    return operation.name.partition(".")[0].title() if "." in operation.name or operation.is_streaming else "Message"


def _operation(operation: Operation[Any, Any], objects: Objects) -> Iterator[str]:
    request, reply = inspect.type_info(operation.request), inspect.type_info(operation.reply)
    assert isinstance(request, inspect.StructType) and isinstance(reply, inspect.StructType)
    yield f"### `{operation.name}`"
    yield operation.about
    yield (
        f"Requires the role `{operation.permission}`."
        + " Also accepts `GET`." * operation.is_read_only
        + " Safe to retry." * operation.is_idempotent
        + " The response is a stream of server-sent events, each with an object like this one." * operation.is_streaming
    )
    sent = {each.encode_name: _sample(each.encode_name, each.type) for each in request.fields if each.required}
    sent |= REQUESTS.get(operation.name, {})
    received = _sample("", reply) | REPLIES.get(operation.name, {})
    msgspec.json.decode(json.dumps(sent), type=operation.request)
    received = json.loads(msgspec.json.encode(msgspec.json.decode(json.dumps(received), type=operation.reply)))
    yield fenced("sh", f"curl -H \"$AUTH\" $API/{operation.name} -d '{json.dumps(sent, ensure_ascii=False)}'")
    yield fenced("json", _format(received))
    yield _fields("Request field", request, objects)
    yield _fields("Response field", reply, objects)


def _sample(name: str, shape: inspect.Type) -> Any:
    value = SAMPLES.get(name)
    match shape:
        case inspect.Metadata():
            return _sample(name, shape.type)
        case inspect.UnionType():
            return _sample(name, shape.types[0])
        case inspect.StructType():
            fields = {each.encode_name: _sample(each.encode_name, each.type) for each in shape.fields}
            if "protocols" in fields:  # A listener, whose address and transport are not those of a client.
                fields |= {"address": "tcp:8080", "transport": "tcp"}
            if "body" in fields:  # A message has only one of these.
                fields = {key: each for key, each in fields.items() if key not in ("text", "data")}
            return fields
        case inspect.VarTupleType() | inspect.ListType():
            item = name not in USUALLY_EMPTY and _sample(name, shape.item_type)
            return [item] if item else []
        case inspect.LiteralType():
            return next(each for each in (value, *PREFERRED, *shape.values) if each and each in shape.values)
        case inspect.DictType():
            return {}
        case inspect.StrType() | inspect.BytesType():
            return value if isinstance(value, str) else ""
        case inspect.BoolType():
            return value is True
        case inspect.IntType() | inspect.FloatType():
            return NOW_MS if name.endswith("at_ms") else value if type(value) is int else 0
    return value


def _format(value: Any, indent: str = "") -> str:
    """Format JSON compactly, filling each line up to ``WIDTH``."""
    line = json.dumps(value, ensure_ascii=False)
    if len(indent + line) <= WIDTH or not isinstance(value, dict | list):
        return line
    if isinstance(value, list):
        return "[" + ", ".join(_format(each, indent) for each in value) + "]"
    inner = indent + "  "
    lines: list[str] = []
    for key, each in value.items():
        entry = f'"{key}": {_format(each, inner)}'
        if lines and "\n" not in lines[-1] + entry and len(lines[-1] + entry) + 3 <= WIDTH:
            lines[-1] += f", {entry}"
        else:
            lines.append(inner + entry)
    return "{\n" + ",\n".join(lines) + f"\n{indent}}}"


def _fields(title: str, shape: inspect.StructType, objects: Objects) -> str:
    rows = []
    for field in shape.fields:
        schema = field.type.extra_json_schema if isinstance(field.type, inspect.Metadata) else None
        kind = _type_name(field.type, objects)
        if title == "Request field" and field.required:
            kind += ", required"
        elif title == "Request field" and field.default is not msgspec.NODEFAULT and field.default:
            kind += f", default `{msgspec.json.encode(field.default).decode()}`"
        rows.append((f"`{field.encode_name}`", kind, (schema or {}).get("description", "")))
    return table((title, "Type", "Description"), rows)


def _type_name(shape: inspect.Type, objects: Objects) -> str:
    match shape:
        case inspect.Metadata():
            return _type_name(shape.type, objects)
        case inspect.UnionType():
            return " or ".join(_type_name(each, objects) for each in shape.types)
        case inspect.StructType():
            name = shape.cls.__name__
            if objects.setdefault(name, shape).cls is not shape.cls:
                raise ValueError(f"two types of the admin API are named {name}")
            return f"[{name}](#{name.lower()}-object)"
        case inspect.VarTupleType() | inspect.ListType():
            return f"list of {_type_name(shape.item_type, objects)}"
        case inspect.LiteralType():
            return ", ".join(f"`{json.dumps(each)}`" for each in shape.values)
    return TYPE_NAMES[type(shape)]
