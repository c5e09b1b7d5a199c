"""Routes gRPC calls to the admin operations, the health service and reflection.

Authentication, errors and logging are shared with the HTTP API, through ``ApiKeyAuthenticator``, ``problems`` and
``AdminDispatcher``.
"""

from __future__ import annotations

import difflib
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
from relay.http.message import Request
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
from relay.wire.protobuf import GeneratedClasses

HandlerFactory = Callable[[GrpcCall], MessageReceiver]
Read = Callable[[bytes], Any]
Write = Callable[[Any], bytes]


class GrpcAdminService:
    """Maps gRPC method paths to their handlers. A node has one instance.

    Args:
        ready: Returns whether the node is ready for traffic.
        more: Additional unary methods by path, for compatibility with other servers' APIs.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        keys: ApiKeyAuthenticator,
        bytes_max: int,
        ready: Callable[[], bool],
        wheel: TimerWheel,
        more: Mapping[str, Callable[[Request, bytes], Coroutine[object, object, bytes]]],
    ) -> None:
        self._dispatcher = dispatcher
        self._keys = keys
        file = schema.file()
        others = [HEALTH, *map(reflection.file, reflection.VERSIONS)]
        classes = GeneratedClasses(file)
        values = ProtobufConverter(classes)
        services = [each.service_name for each in (file, *others)]
        written = dict(classes.written)
        for each in (*others, DETAILS):
            written |= GeneratedClasses(each).written
        self.session = file.path(SESSION.name)
        """The path of the method that carries a client session. The listener handles that method itself."""
        self.methods: dict[str, HandlerFactory] = {}
        """Handler factories for the admin operations, by path."""
        guarded: dict[str, Any] = {"bytes_max": bytes_max, "admit": self._admit}
        for operation in OPERATIONS.values():
            read, write = values.reader(operation.request), values.writer(operation.reply)
            function = partial(self._follow if operation.follows else self._handle_unary, operation, read, write)
            kind: Any = ServerStreamingMethod if operation.follows else UnaryMethod
            self.methods[file.path(schema.method_name(operation))] = partial(kind, function, **guarded)
        self.methods |= {path: partial(UnaryMethod, each, **guarded) for path, each in more.items()}
        bytes_max = min(bytes_max, ANONYMOUS_BYTES_MAX)  # The remaining methods need no key.
        health, reflected = Health(ready, services, wheel), Reflection(services, written)
        self.extra_handlers: dict[str, HandlerFactory] = {
            HEALTH.path("Check"): partial(UnaryMethod, health.check, bytes_max=bytes_max),
            HEALTH.path("Watch"): partial(ServerStreamingMethod, health.watch, bytes_max=bytes_max),
        }
        """Handler factories for health and reflection, by path."""
        for each in others[1:]:
            path = each.path(reflection.METHOD)
            self.extra_handlers[path] = partial(BidiStreamingMethod, reflected.respond, bytes_max=bytes_max)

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
        close = difflib.get_close_matches(path, self.methods, 1)
        hint = f"; did you mean {close[0]}?" if close else "; see docs/relay.proto or use server reflection"
        raise status.GrpcError(status.UNIMPLEMENTED, f"there is no method {path}{hint}")

    # --- operations -----------------------------------------------------------------------------------------------

    async def _admit(self, request: Request) -> None:
        """Raise ``HttpError`` unless the request has credentials for the admin API or Centrifugo's API."""
        found = self._keys.backend_caller(request)
        if not isinstance(found, Caller):
            await found

    async def _handle_unary(
        self, operation: Operation[Any, Any], read: Read, write: Write, request: Request, message: bytes
    ) -> bytes:
        """Handle a unary call. The caller is authenticated before the request is validated."""
        found = self._keys.caller(request)
        caller = with_trace_context(found if isinstance(found, Caller) else await found, request)
        try:
            parsed = read(message)
            if isinstance(parsed, CallRequest) and not parsed.deadline_ms:
                parsed = _with_deadline(parsed, request)
            return write(await self._dispatcher.execute(operation, parsed, caller))
        except msgspec.ValidationError as error:
            raise to_grpc_error(problems.validation_problem(error, operation.request)) from None
        except errors.RelayError as error:
            raise to_grpc_error(problems.problem_of(error)) from None

    async def _follow(
        self, operation: Operation[Any, Any], read: Read, write: Write, request: Request, message: bytes
    ) -> AsyncGenerator[bytes, None]:
        """Handle a server-streaming call."""
        found = self._keys.caller(request)
        caller = with_trace_context(found if isinstance(found, Caller) else await found, request)
        try:
            stream = self._dispatcher.follow(operation, read(message), caller)
            async with aclosing(self._keys.while_valid(caller, stream)) as replies:
                async for reply in replies:
                    yield write(reply)
        except msgspec.ValidationError as error:
            raise to_grpc_error(problems.validation_problem(error, operation.request)) from None
        except errors.RelayError as error:
            raise to_grpc_error(problems.problem_of(error)) from None


def _with_deadline(parsed: CallRequest, request: Request) -> CallRequest:
    """Use the gRPC timeout as the deadline of a procedure call.

    The procedure's provider then knows how long the caller will wait.
    """
    timeout = request.get(b"grpc-timeout")
    if timeout is None:
        return parsed
    return msgspec.structs.replace(parsed, deadline_ms=max(1, round(timeout_s(timeout) * 1000)))
