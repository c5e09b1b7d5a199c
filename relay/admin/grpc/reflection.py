"""gRPC server reflection, which lets tools such as ``grpcurl`` discover methods and messages.

The service is offered as both ``v1`` and ``v1alpha``, which differ only in name. Older tools use ``v1alpha``. No API
key is needed, because the same information is public in ``docs/relay.proto``.

Source: https://github.com/grpc/grpc/blob/master/doc/server-reflection.md.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, Final

from google.protobuf.message import DecodeError

from relay.http.request import Request
from relay.http2 import status
from relay.wire.protobuf import Field, File, GeneratedClasses, MessageDefinition, Method, Service

VERSIONS: Final = ("v1", "v1alpha")
METHOD: Final = "ServerReflectionInfo"

_REQUEST: Final = "ServerReflectionRequest"
_RESPONSE: Final = "ServerReflectionResponse"
_MESSAGES: Final = (
    MessageDefinition(
        _REQUEST,
        (
            Field(1, "host", "string"),
            Field(3, "file_by_filename", "string", "optional"),
            Field(4, "file_containing_symbol", "string", "optional"),
            Field(5, "file_containing_extension", "ExtensionRequest"),
            Field(6, "all_extension_numbers_of_type", "string", "optional"),
            Field(7, "list_services", "string", "optional"),
        ),
    ),
    MessageDefinition(
        "ExtensionRequest", (Field(1, "containing_type", "string"), Field(2, "extension_number", "int32"))
    ),
    MessageDefinition(
        _RESPONSE,
        (
            Field(1, "valid_host", "string"),
            Field(2, "original_request", _REQUEST),
            Field(4, "file_descriptor_response", "FileDescriptorResponse"),
            Field(6, "list_services_response", "ListServiceResponse"),
            Field(7, "error_response", "ErrorResponse"),
        ),
    ),
    MessageDefinition("FileDescriptorResponse", (Field(1, "file_descriptor_proto", "bytes", "repeated"),)),
    MessageDefinition("ListServiceResponse", (Field(1, "service", "ServiceResponse", "repeated"),)),
    MessageDefinition("ServiceResponse", (Field(1, "name", "string"),)),
    MessageDefinition("ErrorResponse", (Field(1, "error_code", "int32"), Field(2, "error_message", "string"))),
)


def file(version: str) -> File:
    """Return the service definition for one of ``VERSIONS``.

    The official definition uses a ``oneof``. This one uses optional fields instead, which have the same encoding.
    """
    method = Method(METHOD, _REQUEST, _RESPONSE, asks=True, answers=True)
    return File(
        f"grpc/reflection/{version}/reflection.proto",
        f"grpc.reflection.{version}",
        _MESSAGES,
        Service("ServerReflection", (method,)),
    )


class Reflection:
    """Answers reflection requests.

    Args:
        services: The names of the services to list.
        descriptors: Serialized file descriptors by file name and by full symbol name.
    """

    def __init__(self, services: Sequence[str], descriptors: Mapping[str, bytes]) -> None:
        self._services = services
        self._descriptors = descriptors
        self._classes = GeneratedClasses(file(VERSIONS[0]))

    def respond(self, request: Request, message: bytes) -> bytes:
        """Return the encoded response to a reflection request."""
        try:
            query = self._classes[_REQUEST].FromString(message)
        except DecodeError:
            raise status.GrpcError(status.INVALID_ARGUMENT, f"not a {_REQUEST}") from None

        response_fields = self._resolve_query(query)
        response = self._classes[_RESPONSE](valid_host=query.host, original_request=query, **response_fields)
        data: bytes = response.SerializeToString()
        return data

    def _resolve_query(self, query: Any) -> dict[str, Any]:
        if query.HasField("list_services"):
            return {"list_services_response": {"service": [{"name": service} for service in self._services]}}

        name = query.file_by_filename or query.file_containing_symbol
        # For a field, look up the message that contains it.
        data = self._descriptors.get(name) or self._descriptors.get(name.rpartition(".")[0])
        if data is not None:
            return {"file_descriptor_response": {"file_descriptor_proto": [data]}}

        error_message = f"unknown file or symbol: {name}" if name else "this server has no extensions"
        return {"error_response": {"error_code": status.NOT_FOUND, "error_message": error_message}}
