"""``grpc.health.v1.Health``: whether the node takes work, for load balancers and ``grpc_health_probe``.

Source: https://github.com/grpc/grpc/blob/master/doc/health-checking.md. It needs no key, as ``/readyz`` does not.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection
from typing import Final

from google.protobuf.message import DecodeError
from twisted.internet.defer import Deferred

from relay.http.message import Request
from relay.http2 import status
from relay.util.timer_wheel import TimerWheel
from relay.wire.protobuf import Enumeration, Field, File, GeneratedClasses, MessageDefinition, Method, Service

SERVING, NOT_SERVING, SERVICE_UNKNOWN = 1, 2, 3
LOOK_S: Final = 1.0
"""How often the state is looked at for who watches it."""

FILE: Final = File(
    "grpc/health/v1/health.proto",
    "grpc.health.v1",
    (
        MessageDefinition("HealthCheckRequest", (Field(1, "service", "string"),)),
        MessageDefinition(
            "HealthCheckResponse",
            (Field(1, "status", "ServingStatus"),),
            enumerations=(
                Enumeration("ServingStatus", {"UNKNOWN": 0, "SERVING": 1, "NOT_SERVING": 2, "SERVICE_UNKNOWN": 3}),
            ),
        ),
    ),
    Service("Health", (
        Method("Check", "HealthCheckRequest", "HealthCheckResponse"),
        Method("Watch", "HealthCheckRequest", "HealthCheckResponse", answers=True),
    )),
)  # fmt: skip


class Health:
    """``services``: the names of those that are here; '' is the node itself."""

    def __init__(self, ready: Callable[[], bool], services: Collection[str], wheel: TimerWheel) -> None:
        self._ready = ready
        self._services = services
        self._wheel = wheel
        self._classes = GeneratedClasses(FILE)

    def _state(self, message: bytes) -> int:
        """The status of the service that ``message`` asks about."""
        try:
            service = self._classes["HealthCheckRequest"].FromString(message).service
        except DecodeError:
            raise status.GrpcError(status.INVALID_ARGUMENT, "not a HealthCheckRequest") from None
        if service and service not in self._services:
            return SERVICE_UNKNOWN
        return SERVING if self._ready() else NOT_SERVING

    def _answer(self, state: int) -> bytes:
        data: bytes = self._classes["HealthCheckResponse"](status=state).SerializeToString()
        return data

    async def check(self, request: Request, message: bytes) -> bytes:
        """The state now."""
        state = self._state(message)
        if state == SERVICE_UNKNOWN:
            raise status.GrpcError(status.NOT_FOUND, f"the services here are {', '.join(self._services)}")
        return self._answer(state)

    async def watch(self, request: Request, message: bytes) -> AsyncGenerator[bytes, None]:
        """The state, and each change of it."""
        last = None
        while True:
            state = self._state(message)
            if state != last:
                yield self._answer(state)
                last = state
            later: Deferred[None] = Deferred()
            call = self._wheel.after(LOOK_S, lambda later=later: later.callback(None))  # type: ignore[misc]  # mypy's own
            try:
                await later
            finally:
                call.cancel()
