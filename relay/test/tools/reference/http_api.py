"""Generates the HTTP API reference from the catalog of operations.

Each type is described where it first occurs, and linked to afterwards. Examples are validated against their types.
"""

from __future__ import annotations

import functools
import itertools
import json
from collections.abc import Iterator
from typing import Any, Final, NamedTuple

import msgspec
from msgspec import inspect

from relay.admin.rest.openapi import EXAMPLES
from relay.admin.schema import drain, messages, sessions, users
from relay.admin.schema.base import FromNodes, InRealm, InRealmFromNodes, Operation, Request
from relay.admin.schema.catalog import OPERATIONS
from relay.config.loader.schema import description, strip_metadata
from relay.test.tools.reference.markdown import anchor, docstring, fenced, join, join_phrases, table

INTRODUCTION: Final = """\
# HTTP API reference

Every operation of the HTTP API. The [guide](../guides/http-api.md) explains keys, roles and errors. A node serves the
same definitions, with their constraints, at `/api/v1/openapi.json`.

To run an operation, post its request fields as a JSON object:

    API=http://localhost:8080/api/v1
    AUTH="Authorization: Bearer $RELAY_API_KEY"
    curl -H "$AUTH" $API/channel.show -d '{"realm": "default", "channel": "room.1"}'

Every request can name its [`realm`](authentication.md#the-realm-of-a-request), and the response names the one in
which it has acted, or `*` for all. Streams, and responses about the node, name none. Responses that omit their empty
fields, such as that to `publish`, also omit the realm `default`.

Operations with the role `read` also accept `GET`. An operation is safe to retry unless its description says otherwise.
Fields named `at_ms` or `…_at_ms` are Unix times in milliseconds.
"""


class SharedFields(NamedTuple):
    """Fields that many types have in common: all those of ``struct``, or only ``names``."""

    title: str
    struct: type
    names: tuple[str, ...] = ()


SHARED_FIELDS: Final = (
    SharedFields("Message content", messages.Content),
    SharedFields("Returned content", messages.Called),
    SharedFields("Session filters", sessions.Sessions),
    SharedFields("Paging", users.ListUsers, ("limit", "after")),
    SharedFields("Next page", users.UserPage, ("next",)),
    SharedFields("Name search", users.ListUsers, ("search",)),
    SharedFields("Node filter", users.ListUsers, ("node",)),
    SharedFields("Target node", drain.ShowDrain, ("node",)),
    SharedFields("Responding nodes", FromNodes),
    SharedFields("Node of an item", sessions.SessionShown, ("node",)),
    SharedFields("Nodes of an item", users.UserShown, ("nodes",)),
)
NAMED_FIELDS_MAX: Final = 2
"""A link to a set of up to this many shared fields shows their names instead of the set's title."""
TABLE_ROWS_MIN: Final = 3
"""Fewer fields than this are described in a sentence instead of a table, if their descriptions are simple."""
REQUESTS: Final[dict[str, dict[str, Any]]] = {
    **EXAMPLES,
    "broadcast": {"channels": ["room.1", "room.2"], "text": "hi"},
    "batch": {"steps": [{"publish": {"channel": "room.1", "text": "hi"}}]},
    "channel.presence": {"channel": "room.1"},
    "channel.history": {"channel": "room.1", "limit": 20, "backwards": True},
    "token.issue": {"user": "ann"},
    "proxy.set": {"table": {"routes": [], "pools": []}},
    "room.call": {"room": "race.final", "method": "set_weather", "arguments": {"weather": "rain"}},
    "room.create": {"room": "race.final", "properties": {"track": "ice"}},
}
"""Example requests of the operations that applications use most, and of those with nested objects."""
REPLIES: Final[dict[str, dict[str, Any]]] = {
    "publish": {"reached": 3, "offset": 17, "epoch": "5f3a9c1e"},
    "push": {"addressed": 2, "reached": 2},
    "call": {"body": {"price": 3}},
    "broadcast": {"reached": 2, "missed": [], "unsure": 0},
    "batch": {"replies": [{"publish": {"reached": 1}}]},
    "channel.presence": {"count": 1, "members": [{"session": "3fa9-1", "user": "ann", "device": "phone"}]},
    "token.issue": {"token": "eyJhbGci…", "id": "9c1e5f3a", "expires_at_ms": 1_800_000_000_000},
}
"""Example responses of the operations that applications use most."""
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


def page() -> str:
    blocks = [INTRODUCTION, "## Shared fields"]
    types = TypeDescriber()
    for shared in SHARED_FIELDS:
        blocks.append(f"### {shared.title}")
        blocks.append(types.describe_shared_fields(shared))
        blocks.extend(types.describe_nested_objects())

    for subject, operations in itertools.groupby(OPERATIONS.values(), _subject):
        blocks.append(f"## {subject} operations")
        for operation in operations:
            blocks.append(f"### `{operation.name}`")
            blocks.append(_summarize(operation))
            blocks.extend(_format_examples(operation))
            blocks.append(types.describe_body("request", operation.request, operation.name))
            blocks.append(types.describe_body("response", operation.reply, operation.name))
            blocks.extend(types.describe_nested_objects())
    return join(*blocks)


def _subject(operation: Operation[Any, Any]) -> str:
    return operation.name.partition(".")[0].title() if "." in operation.name or operation.is_streaming else "Message"


def _summarize(operation: Operation[Any, Any]) -> str:
    sentences = [operation.about, f"Role: `{operation.permission}`."]
    if not operation.is_idempotent:
        sentences.append("A retry may repeat its effect.")
    if operation.is_streaming:
        sentences.append("It streams its responses as server-sent events.")
    return " ".join(sentences)


def _format_examples(operation: Operation[Any, Any]) -> Iterator[str]:
    if operation.name in REQUESTS:
        body = _encode_example({"realm": "default", **REQUESTS[operation.name]}, operation.request)
        yield fenced("sh", f"curl -H \"$AUTH\" $API/{operation.name} -d '{body}'")
    if operation.name in REPLIES:
        yield fenced("json", _encode_example(REPLIES[operation.name], operation.reply))


def _encode_example(example: dict[str, Any], struct: type) -> str:
    """Return ``example`` as JSON. Raise ``msgspec.ValidationError`` if it is not a valid ``struct``."""
    text = json.dumps(example, ensure_ascii=False)
    msgspec.json.decode(text, type=struct)
    return text


@functools.cache
def _get_fields(struct: type) -> tuple[inspect.Field, ...]:
    type_info = inspect.type_info(struct)
    assert isinstance(type_info, inspect.StructType)
    is_general = issubclass(struct, Request | InRealm | InRealmFromNodes)  # The introduction describes their realm.
    return tuple(field for field in type_info.fields if not (is_general and field.name == "realm"))


def _select_fields(shared: SharedFields) -> list[inspect.Field]:
    return [field for field in _get_fields(shared.struct) if not shared.names or field.name in shared.names]


def _identify(field: inspect.Field) -> tuple[object, ...]:
    """Return what makes two fields the same to a reader. Their Protocol Buffers numbers may differ."""
    return field.encode_name, type(strip_metadata(field.type)), field.default, description(field.type)


def _explain(field: inspect.Field) -> str:
    """Return a field's description, without what its name or the page's introduction already says."""
    name = field.encode_name
    text = description(field.type)
    if text in (name, f"the {name}", f"its {name}", f"name of the {name}"):
        return ""
    if name.endswith("at_ms"):
        return text.replace(", Unix time in ms", "")
    return text


def _link_shared_fields(shared: SharedFields) -> str:
    fields = _select_fields(shared)
    if len(fields) > NAMED_FIELDS_MAX:
        return f"the [{shared.title.lower()}]({anchor(shared.title)})"
    names = ", ".join(f"`{field.encode_name}`" for field in fields)
    return f"[{names}]({anchor(shared.title)})"


class TypeDescriber:
    """Describes request and response types, and remembers where, so that later uses can link there."""

    def __init__(self) -> None:
        self._links: dict[type, str] = {}
        self._undescribed: list[type] = []

    def describe_body(self, role: str, struct: type, operation_name: str) -> str:
        """Describe an operation's request or response, as ``role`` says."""
        fields = _get_fields(struct)
        if not fields:
            return f"The {role} has no fields of its own."
        if struct in self._links and len(fields) > 1:  # A single field is quicker to read than to look up.
            return f"The {role} is a {self._links[struct]}."

        self._links.setdefault(struct, f"[`{operation_name}` {role}]({anchor(operation_name)})")
        return self._describe_fields(role, struct)

    def describe_nested_objects(self) -> Iterator[str]:
        """Describe the objects that have been mentioned but not described, including those that they mention."""
        while self._undescribed:
            struct = self._undescribed.pop(0)
            yield f"#### {struct.__name__} object"
            yield docstring(struct.__doc__)
            yield self._describe_fields("object", struct)

    def describe_shared_fields(self, shared: SharedFields) -> str:
        role = "request" if issubclass(shared.struct, Request) else "response"
        return self._format_fields(role, _select_fields(shared), shared.struct, links=[])

    def _describe_fields(self, role: str, struct: type) -> str:
        """Describe the struct's own fields, and link to its shared ones."""
        fields = list(_get_fields(struct))
        links = []
        for shared in SHARED_FIELDS:
            shared_fields = _select_fields(shared)
            identities = [_identify(field) for field in shared_fields]
            remaining = [field for field in fields if _identify(field) not in identities]
            if len(fields) - len(remaining) == len(shared_fields):
                fields = remaining
                links.append(_link_shared_fields(shared))
        return self._format_fields(role, fields, struct, links)

    def _format_fields(self, role: str, fields: list[inspect.Field], struct: type, links: list[str]) -> str:
        """Return a table of the fields that need an explanation, and a sentence with the others and ``links``."""
        explanations = [_explain(field) for field in fields if _explain(field)]
        has_several_clauses = any("; " in explanation for explanation in explanations)
        needs_table = has_several_clauses or len(explanations) >= TABLE_ROWS_MIN
        rows = []
        phrases = []
        for field in fields:
            name = f"`{field.encode_name}`"
            kind = self._describe_type(field, struct)
            explanation = _explain(field)
            is_required_input = field.required and issubclass(struct, Request)
            if needs_table and (explanation or is_required_input):
                rows.append((name, kind, explanation or description(field.type)))
            elif explanation:
                phrases.append(f"{name} ({kind}; {explanation})")
            else:
                phrases.append(f"{name} ({kind})")

        title = "Field" if role == "object" else f"{role.capitalize()} field"
        blocks = [table((title, "Type", "Description"), rows)]
        if phrases or links:
            subject = "It also has" if rows else f"The {role} has"
            blocks.append(f"{subject} {join_phrases(phrases + links)}.")
        return join(*blocks)

    def _describe_type(self, field: inspect.Field, struct: type) -> str:
        """Return a field's type and, in a request, its default or that it is required."""
        kind = self._name_type(field.type)
        if issubclass(struct, Request):
            if field.required:
                kind += ", required"
            elif field.default is not msgspec.NODEFAULT and field.default:
                kind += f", default `{msgspec.json.encode(field.default).decode()}`"
        return kind

    def _name_type(self, type_info: inspect.Type) -> str:
        match type_info:
            case inspect.Metadata():
                return self._name_type(type_info.type)
            case inspect.UnionType():
                return " or ".join(self._name_type(member) for member in type_info.types)
            case inspect.StructType():
                return self._register_object(type_info.cls)
            case inspect.VarTupleType() | inspect.ListType():
                return f"list of {self._name_type(type_info.item_type)}"
            case inspect.LiteralType():
                return ", ".join(f"`{json.dumps(value)}`" for value in type_info.values)
        return TYPE_NAMES[type(type_info)]

    def _register_object(self, struct: type) -> str:
        """Return a link to the description of ``struct``, which is scheduled if there is none yet."""
        if struct not in self._links:
            name = struct.__name__
            link = f"[{name}]({anchor(f'{name} object')})"
            if link in self._links.values():
                raise ValueError(f"two types of the admin API are named {name}")
            self._links[struct] = link
            self._undescribed.append(struct)
        return self._links[struct]
