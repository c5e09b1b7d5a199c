"""Describes an application's procedures in OpenAPI 3.1, from the annotations and docstrings of their handlers.

Each procedure is described as ``POST /api/v1/call/NAME``, the short form of the operation ``call``. Its request body is
the argument, and its response is an object with the result in ``body``, ``text`` or ``data``.
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Mapping
from typing import Any, Final
from urllib.parse import quote

from relay.admin.rest.problems import Problem
from relay.app import Method, Reply
from relay.app.schema_examples import example_of
from relay.app.schema_graph import Schema, resolve
from relay.app.schemas import SchemaCollection
from relay.util.version import installed_version
from relay.wire.typed.type_hints import members_of

DESCRIPTION: Final = "The procedures of this application's plugins. A key needs the role `publish` to call them."
STREAM_KEYWORD: Final = "x-relay-stream"
"""Marks a streaming procedure. Its value is the schema of the intermediate replies."""

_RESERVED_IN_PATH: Final = re.compile(r"[%?#{}/\s]")
_BYTES_TYPES: Final = (bytes, bytearray, memoryview)
_NOT_TEXT: Final = ("object", "array", "integer", "number", "boolean", "null")


def build_document(methods: Mapping[str, Method]) -> Schema:
    """Return the OpenAPI document for the handlers in ``methods``, whose keys are the names of the procedures."""
    schemas = SchemaCollection()
    names = sorted(methods)
    # The arguments come first, so that of two classes with one name, a result's gets the number.
    requests = {name: _describe_request(methods[name], schemas) for name in names}
    operations = {name: _describe_operation(name, methods[name], requests[name], schemas) for name in names}

    problem_schema = schemas.describe(Problem, is_result=True, is_never_argument=True)
    problem = {"application/problem+json": {"schema": problem_schema}}
    for operation in operations.values():
        operation["responses"]["default"] = {"description": "An error, as problem details.", "content": problem}
    paths, components = schemas.publish({_path_of(name): {"post": each} for name, each in operations.items()})
    return {
        "openapi": "3.1.0",
        "info": {"title": "Procedures", "version": installed_version(), "description": DESCRIPTION},
        "servers": [{"url": "/api/v1"}],
        "security": [{"key": []}],
        "paths": paths,
        "components": {
            "schemas": components,
            "securitySchemes": {"key": {"type": "http", "scheme": "bearer", "description": "A key in `api.keys`."}},
        },
    }


def _path_of(name: str) -> str:
    # The JavaScript client's types read the name from the path, so escape no more than is necessary.
    return "/call/" + _RESERVED_IN_PATH.sub(lambda match: quote(match[0], safe=""), name)


def _describe_operation(name: str, method: Method, request: Schema | None, schemas: SchemaCollection) -> Schema:
    operation: Schema = {"operationId": name}
    summary, _, details = (inspect.getdoc(method.function) or "").partition("\n\n")
    if summary:
        operation["summary"] = " ".join(summary.split())
    if details:
        operation["description"] = details
    if request is not None:
        operation["requestBody"] = request

    if method.stream:
        operation[STREAM_KEYWORD] = schemas.describe(method.result_type, is_result=True)
        description = "The stream has ended. Only clients with a session receive its values."
        response: Schema = {"type": "object", "properties": {}}
    else:
        description = "The result."
        response = _describe_response(method, request is not None and request["required"], schemas)
    operation["responses"] = {"200": {"description": description, "content": _as_json(response)}}
    return operation


def _describe_request(method: Method, schemas: SchemaCollection) -> Schema | None:
    """Return the request body, or None if the handler ignores it."""
    parameters = method.arguments.parameters
    if not parameters:
        return None
    required = [parameter.name for parameter in parameters if parameter.default is parameter.empty]
    if len(parameters) > 1:
        properties = {parameter.name: schemas.describe(parameter.annotation) for parameter in parameters}
        schema = {"type": "object", "properties": properties, "required": required}
    elif parameters[0].annotation is bytes:
        return {"required": bool(required), "content": {"application/octet-stream": {}}}
    else:
        schema = schemas.describe(parameters[0].annotation)
    media = {"schema": schema, "example": example_of(schema)}
    return {"required": bool(required), "content": {"application/json": media}}


def _describe_response(method: Method, is_body_required: bool, schemas: SchemaCollection) -> Schema:
    result_type = method.result_type
    text = {"type": "string"}
    data = {"type": "string", "contentEncoding": "base64"}
    if result_type in _BYTES_TYPES:
        return {"type": "object", "properties": {"data": data}}
    if any(member in (Any, object, Reply, *_BYTES_TYPES) for member in members_of(result_type)):
        return {"type": "object", "properties": {"body": {}, "text": text, "data": data, "codec": text}}

    body = schemas.describe(result_type, is_result=True)
    if is_body_required or resolve(body).get("type") in _NOT_TEXT:
        return {"type": "object", "properties": {"body": body}, "required": ["body"]}
    # A call without a body has no codec for the reply to follow, so a string is returned as text.
    return {"type": "object", "properties": {"body": body, "text": text}}


def _as_json(schema: Schema) -> Schema:
    return {"application/json": {"schema": schema}}
