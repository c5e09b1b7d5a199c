"""Routes gRPC calls to the admin operations, the health service and reflection.

Authentication, errors and logging are shared with the HTTP API, through ``ApiKeyAuthenticator``, ``problems`` and
``AdminDispatcher``.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Coroutine, Mapping
from contextlib import aclosing
from functools import partial
from typing import Any

import msgspec

from relay import errors
from relay.admin.auth import ApiKeyAuthenticator, with_trace_context
from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.grpc import reflection, schema
from relay.admin.grpc.convert import ProtobufConverter
from relay.admin.grpc.error_details import FILE as DETAILS
from relay.admin.grpc.error_details import to_grpc_error
from relay.admin.grpc.health import FILE as HEALTH
from relay.admin.grpc.health import Health
from relay.admin.grpc.reflection import Reflection
from relay.admin.rest import problems
from relay.admin.schema.base import Operation
from relay.admin.schema.catalog import OPERATIONS
from relay.admin.schema.messages import Call as CallRequest
from relay.http.request import Request
from relay.http2 import status
from relay.http2.call import GrpcCall, timeout_s
from relay.http2.methods import (
    ANONYMOUS_BYTES_MAX,
    BidiStreamingMethod,
    MessageReceiver,
    ServerStreamingMethod,
    UnaryMethod,
)
from relay.util.timer_wheel import TimerWheel
from relay.wire.grpc_shapes import SESSION
from relay.wire.protobuf import File, GeneratedClasses
from relay.wire.spelling import closest_name

HandlerFactory = Callable[[GrpcCall], MessageReceiver]
Read = Callable[[bytes], Any]
Write = Callable[[Any], bytes]


class GrpcAdminService:
    """Maps gRPC method paths to their handlers. A node has one instance.

    Args:
        ready: Returns whether the node is ready for traffic.
        extra_methods: Additional unary methods by path, for compatibility with other servers' APIs.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        keys: ApiKeyAuthenticator,
        bytes_max: int,
        ready: Callable[[], bool],
        wheel: TimerWheel,
        extra_methods: Mapping[str, Callable[[Request, bytes], Coroutine[object, object, bytes]]],
    ) -> None:
        self._dispatcher = dispatcher
        self._keys = keys
        file = schema.build_proto_file()
        classes = GeneratedClasses(file)
        self.session = file.path(SESSION.name)
        """The path of the method that carries a client session. The listener handles that method itself."""
        self.methods: dict[str, HandlerFactory] = {}
        """Handler factories for the admin operations, by path."""
        self.extra_handlers = _standard_methods(file, classes, ready, wheel, min(bytes_max, ANONYMOUS_BYTES_MAX))
        """Handler factories for health and reflection, by path."""

        converter = ProtobufConverter(classes)
        options: dict[str, Any] = {"bytes_max": bytes_max, "admit": self._admit}
        for operation in OPERATIONS.values():
            read = converter.make_decoder(operation.request)
            write = converter.make_encoder(operation.reply)
            path = file.path(schema.method_name(operation))
            if operation.is_streaming:
                handle_stream = partial(self._handle_stream, operation, read, write)
                self.methods[path] = partial(ServerStreamingMethod, handle_stream, **options)
            else:
                on_too_large = partial(dispatcher.record_refusal, operation, None, None)
                handle_call = partial(self._handle_unary, operation, read, write)
                self.methods[path] = partial(UnaryMethod, handle_call, on_too_large=on_too_large, **options)

        for path, handler in extra_methods.items():
            self.methods[path] = partial(UnaryMethod, handler, **options)

    def find(self, call: GrpcCall, operations: bool) -> MessageReceiver:
        """Return the handler for ``call``, or raise ``status.GrpcError``.

        ``operations`` indicates whether the listener serves the admin operations.
        """
        path = call.request.path
        factory = self.methods.get(path) if operations else None
        factory = factory or self.extra_handlers.get(path)
        if factory is not None:
            return factory(call)

        if path in self.methods:
            raise status.GrpcError(status.UNIMPLEMENTED, "the API is not enabled on this listener (grpc.api)")
        closest = closest_name(path, self.methods)
        hint = f"; did you mean {closest}?" if closest else "; see docs/relay.proto or use server reflection"
        raise status.GrpcError(status.UNIMPLEMENTED, f"there is no method {path}{hint}")

    # --- operations -----------------------------------------------------------------------------------------------

    async def _admit(self, request: Request) -> None:
        """Raise ``HttpError`` unless the request has credentials for the admin API or Centrifugo's API."""
        result = self._keys.identify_backend_caller(request)
        if not isinstance(result, Caller):
            await result

    def _refuse_invalid(
        self, operation: Operation[Any, Any], caller: Caller, error: msgspec.ValidationError
    ) -> status.GrpcError:
        problem = problems.validation_problem(error, operation.request)
        self._dispatcher.record_invalid(operation, caller, problem.at)
        return to_grpc_error(problem)

    async def _handle_unary(
        self, operation: Operation[Any, Any], read: Read, write: Write, request: Request, message: bytes
    ) -> bytes:
        """Handle a unary call. The caller is authenticated before the request is validated."""
        result = self._keys.identify_caller(request)
        caller = result if isinstance(result, Caller) else await result
        caller = with_trace_context(caller, request)

        try:
            parsed = read(message)
            if isinstance(parsed, CallRequest) and not parsed.deadline_ms:
                parsed = _with_deadline(parsed, request)
            return write(await self._dispatcher.execute(operation, parsed, caller))
        except msgspec.ValidationError as error:
            raise self._refuse_invalid(operation, caller, error) from None
        except errors.RelayError as error:
            raise to_grpc_error(problems.problem_of(error)) from None

    async def _handle_stream(
        self, operation: Operation[Any, Any], read: Read, write: Write, request: Request, message: bytes
    ) -> AsyncGenerator[bytes]:
        """Handle a server-streaming call."""
        result = self._keys.identify_caller(request)
        caller = result if isinstance(result, Caller) else await result
        caller = with_trace_context(caller, request)

        try:
            stream = self._dispatcher.start_stream(operation, read(message), caller)
            async with aclosing(self._keys.while_valid(caller, stream)) as replies:
                async for reply in replies:
                    yield write(reply)
        except msgspec.ValidationError as error:
            raise self._refuse_invalid(operation, caller, error) from None
        except errors.RelayError as error:
            raise to_grpc_error(problems.problem_of(error)) from None


def _standard_methods(
    admin_file: File, admin_classes: GeneratedClasses, ready: Callable[[], bool], wheel: TimerWheel, bytes_max: int
) -> dict[str, HandlerFactory]:
    """Return the handler factories of the health and reflection services, which need no key."""
    reflection_files = [reflection.file(version) for version in reflection.VERSIONS]
    services = [file.service_name for file in (admin_file, HEALTH, *reflection_files)]
    descriptors = dict(admin_classes.written)
    for file in (HEALTH, *reflection_files, DETAILS):
        descriptors |= GeneratedClasses(file).written

    health = Health(ready, services, wheel)
    methods: dict[str, HandlerFactory] = {
        HEALTH.path("Check"): partial(UnaryMethod, health.check, bytes_max=bytes_max),
        HEALTH.path("Watch"): partial(ServerStreamingMethod, health.watch, bytes_max=bytes_max),
    }

    respond = Reflection(services, descriptors).respond
    for file in reflection_files:
        methods[file.path(reflection.METHOD)] = partial(BidiStreamingMethod, respond, bytes_max=bytes_max)
    return methods


def _with_deadline(parsed: CallRequest, request: Request) -> CallRequest:
    """Use the gRPC timeout as the deadline of a procedure call.

    The procedure's provider then knows how long the caller will wait.
    """
    timeout = request.get(b"grpc-timeout")
    if timeout is None:
        return parsed
    return msgspec.structs.replace(parsed, deadline_ms=max(1, round(timeout_s(timeout) * 1000)))
