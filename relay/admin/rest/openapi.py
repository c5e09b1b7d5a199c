"""Generates the OpenAPI 3.1 document for the HTTP API from the catalog of operations."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final

import msgspec

from relay.admin.rest.problems import Problem
from relay.admin.schema.base import NAME_PATTERN, Operation
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.listeners import StartListener
from relay.admin.schema.messages import Call, Content, Publish, Push, Step
from relay.admin.schema.sessions import FILTERS
from relay.config import Listener
from relay.config.types import NAME_BYTES_MAX
from relay.util.version import installed_version

Schema = dict[str, Any]
TEMPLATE: Final = "#/components/schemas/{name}"
DESCRIPTION: Final = (
    "Send messages through a relay node, and inspect and manage it. Every operation takes an object and returns one. "
    "Errors are problem details (RFC 9457)."
)
NAME_SCHEMA: Final = {"pattern": NAME_PATTERN, "maxLength": NAME_BYTES_MAX}
BODIES: Final = (("body", "text"), ("body", "data"), ("text", "data"))
"""The pairs of fields that a request must not set together, because each of them holds the message's content."""
PARAMETER_CHARS_MAX: Final = 4096
"""The length limit for query parameters. A field that allows longer values is not offered as a parameter."""


def _requires(*names: str) -> Schema:
    """Return a schema that requires every field in ``names`` to be present and non-empty."""
    return {"required": list(names), "properties": {name: {"minLength": 1} for name in names}}


def _min_level_schema(level: int) -> Schema:
    return {"required": ["level"], "properties": {"level": {"type": "integer", "minimum": level}}}


_TO_INBOX: Final = {**_requires("user"), "not": {"anyOf": [_requires("session"), _requires("device")]}}
_EVERYBODY: Final[Schema] = {"required": ["everybody"], "properties": {"everybody": {"const": True}}}
_SELECTS_SESSIONS: Final[Schema] = {"anyOf": [*(_requires(name) for name in FILTERS), _EVERYBODY]}
_RECIPIENT_FIELDS: Final = ("user", "session", "device")
_CONFLICTING_TARGETS: Final[Schema] = {
    "anyOf": [
        *(_requires("queue", name) for name in _RECIPIENT_FIELDS),
        {"allOf": [_EVERYBODY, {"anyOf": [_requires(name) for name in ("queue", *_RECIPIENT_FIELDS)]}]},
    ]
}
"""A JSON schema that matches a push request with conflicting targets."""
RULES: Final[dict[str, Schema]] = {
    "session.end": _SELECTS_SESSIONS,
    "session.refresh": _SELECTS_SESSIONS,
    "token.revoke": {
        "oneOf": [
            _requires("token"),
            _requires("user"),
            {"required": ["everybody"], "properties": {"everybody": {"const": True}}},
        ]
    },
    "push": {
        "allOf": [
            {"if": _min_level_schema(2), "then": _requires("idempotency_key")},
            {"if": _min_level_schema(1), "then": {"anyOf": [_requires("queue"), _TO_INBOX]}},
            {"if": _requires("device"), "then": _requires("user")},
            {"not": _CONFLICTING_TARGETS},
        ]
    },
}
"""Constraints between the fields of a request, mirroring those that the server enforces."""
EXAMPLES: Final[dict[str, Schema]] = {
    "publish": {"channel": "room.1", "body": {"text": "hi"}},
    "push": {"name": "order.ready", "user": "ann", "body": {"order": 17}},
    "enqueue": {"queue": "mails", "body": {"to": "ann"}},
    "call": {"name": "price.of", "body": {"item": "tea"}},
    "batch": {"steps": [{"publish": {"channel": "room.1", "text": "hi"}}]},
    "kv.save": {"name": "prices", "text": '{"tea": 200}'},
    "session.end": {"user": "ann"},
    "session.refresh": {"user": "ann"},
    "token.revoke": {"user": "ann"},
}


def build_document(shorthands: Mapping[str, str]) -> bytes:
    """Return the OpenAPI document as JSON.

    Streaming operations are omitted, because OpenAPI 3.1 cannot describe them.

    Args:
        shorthands: The operations that also have a short URL, such as ``publish/CHANNEL``. Each maps to the request
            field that is taken from the URL path.
    """
    operations = [operation for operation in OPERATIONS.values() if not operation.is_streaming]
    request_types = [operation.request for operation in operations]
    reply_types = [operation.reply for operation in operations]
    types = [*request_types, *reply_types, Problem, Listener]
    references, schemas = msgspec.json.schema_components(types, ref_template=TEMPLATE)
    reference_to = dict(zip(types, references, strict=True))
    _add_constraints(schemas, operations)

    # The command line sends the settings as text. Other clients should send an object, which can be validated.
    settings = schemas[StartListener.__name__]["properties"]["settings"]
    settings["anyOf"] = [{"type": "null"}, reference_to[Listener]]

    paths: dict[str, Schema] = {}
    for operation in operations:
        schema = schemas[operation.request.__name__]
        reply_schema = reference_to[operation.reply]
        methods = {"post": _post_operation(operation, schema, reference_to[operation.request], reply_schema)}
        if operation.is_read_only:
            methods["get"] = _get_operation(operation, schema, reply_schema)
        paths[f"/{operation.name}"] = methods

        if operation.name in shorthands:
            path_field = shorthands[operation.name]
            shorthand = _shorthand_operation(operation, path_field, reply_schema)
            paths[f"/{operation.name}/{{{path_field}}}"] = {"post": shorthand}

    return msgspec.json.encode(
        {
            "openapi": "3.1.0",
            "info": {"title": "relay", "version": installed_version(), "description": DESCRIPTION},
            "servers": [{"url": "/api/v1"}],
            "security": [{"key": []}, {}],
            "paths": paths,
            "components": {
                "schemas": schemas,
                "securitySchemes": {"key": {"type": "http", "scheme": "bearer", "description": "A key in `api.keys`."}},
            },
        }
    )


def _add_constraints(schemas: dict[str, Schema], operations: list[Operation[Any, Any]]) -> None:
    """Add the constraints between fields to the schemas of the requests."""
    # An invalid step fails on its own while the batch succeeds, so steps get unconstrained copies of the schemas.
    step_fields = schemas[Step.__name__]["properties"]
    for name, request_type in (("publish", Publish), ("push", Push), ("call", Call)):
        copy_name = f"{request_type.__name__}{Step.__name__}"
        schemas[copy_name] = dict(schemas[request_type.__name__])
        step_fields[name]["$ref"] = TEMPLATE.format(name=copy_name)

    for operation in operations:
        schema = schemas[operation.request.__name__]
        if issubclass(operation.request, Content):
            schema["not"] = {"anyOf": [{"required": list(pair)} for pair in BODIES]}
        schema.update(RULES.get(operation.name, {}))


def _common_fields(operation: Operation[Any, Any], reply_schema: Schema, suffix: str = "") -> Schema:
    content = {"application/json": {"schema": reply_schema}, "application/msgpack": {"schema": reply_schema}}
    problem = {"application/problem+json": {"schema": {"$ref": TEMPLATE.format(name=Problem.__name__)}}}
    return {
        "operationId": operation.name + suffix,
        "summary": operation.about,
        "description": f"Requires the role `{operation.permission}`.",
        "tags": [operation.name.partition(".")[0]],
        "responses": {
            "200": {"description": operation.reply.__doc__, "content": content},
            "default": {"description": "An error, as problem details.", "content": problem},
        },
    }


def _post_operation(
    operation: Operation[Any, Any], schema: Schema, request_schema: Schema, reply_schema: Schema
) -> Schema:
    media: Schema = {"schema": request_schema}
    example = EXAMPLES.get(operation.name)
    if example is not None:
        media = {**media, "example": example}
    is_body_required = bool(schema.get("required")) or operation.name in RULES
    body = {
        "required": is_body_required,
        "content": {"application/json": media, "application/msgpack": {"schema": request_schema}},
    }
    return {**_common_fields(operation, reply_schema), "requestBody": body}


def _get_operation(operation: Operation[Any, Any], schema: Schema, reply_schema: Schema) -> Schema:
    parameters = [
        {"name": name, "in": "query", "required": name in schema.get("required", ()), "schema": field_schema}
        for name, field_schema in schema["properties"].items()
        if field_schema.get("type") != "object" and field_schema.get("maxLength", 0) <= PARAMETER_CHARS_MAX
    ]
    return {**_common_fields(operation, reply_schema, ".get"), "parameters": parameters}


def _shorthand_operation(operation: Operation[Any, Any], path_field: str, reply_schema: Schema) -> Schema:
    example = EXAMPLES[operation.name]["body"]
    return {
        **_common_fields(operation, reply_schema, ".short"),
        "parameters": [
            {"name": path_field, "in": "path", "required": True, "schema": {"type": "string", **NAME_SCHEMA}}
        ],
        "requestBody": {
            "description": "The message itself: JSON, text or bytes, as the content type says.",
            "content": {
                "application/json": {"schema": {}, "example": example},
                "text/plain": {"schema": {"type": "string"}},
            },
        },
    }
