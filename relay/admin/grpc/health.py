"""The standard gRPC health service (``grpc.health.v1.Health``), for load balancers and ``grpc_health_probe``.

Like ``/readyz``, it needs no API key. Source: https://github.com/grpc/grpc/blob/master/doc/health-checking.md.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Callable, Collection
from typing import Final

from google.protobuf.message import DecodeError

from relay.http.request import Request
from relay.http2 import status
from relay.util.timer_wheel import TimerWheel
from relay.wire.protobuf import Enumeration, Field, File, GeneratedClasses, MessageDefinition, Method, Service

SERVING: Final = 1
NOT_SERVING: Final = 2
SERVICE_UNKNOWN: Final = 3
POLL_S: Final = 1.0
"""The poll interval of ``Watch``."""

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
    Service(
        "Health",
        (
            Method("Check", "HealthCheckRequest", "HealthCheckResponse"),
            Method("Watch", "HealthCheckRequest", "HealthCheckResponse", answers=True),
        ),
    ),
)


class Health:
    """Reports whether the node is ready.

    A request may name any of ``services``, or "" for the node as a whole. The status is the same for all of them.
    """

    def __init__(self, ready: Callable[[], bool], services: Collection[str], wheel: TimerWheel) -> None:
        self._is_ready = ready
        self._services = services
        self._wheel = wheel
        self._classes = GeneratedClasses(FILE)

    def _state_for(self, message: bytes) -> int:
        """Return the status of the service named in ``message``."""
        try:
            service = self._classes["HealthCheckRequest"].FromString(message).service
        except DecodeError:
            raise status.GrpcError(status.INVALID_ARGUMENT, "not a HealthCheckRequest") from None
        if service and service not in self._services:
            return SERVICE_UNKNOWN
        return SERVING if self._is_ready() else NOT_SERVING

    def _encode_response(self, state: int) -> bytes:
        data: bytes = self._classes["HealthCheckResponse"](status=state).SerializeToString()
        return data

    async def check(self, request: Request, message: bytes) -> bytes:
        """Return the current status."""
        state = self._state_for(message)
        if state == SERVICE_UNKNOWN:
            raise status.GrpcError(status.NOT_FOUND, f"unknown service; available: {', '.join(self._services)}")
        return self._encode_response(state)

    async def watch(self, request: Request, message: bytes) -> AsyncGenerator[bytes]:
        """Yield the current status, and then every change."""
        last_state = None
        while True:
            state = self._state_for(message)
            if state != last_state:
                yield self._encode_response(state)
                last_state = state
            await self._wheel.sleep(POLL_S)
