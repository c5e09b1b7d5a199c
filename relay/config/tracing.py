"""Settings for OpenTelemetry tracing: the ``tracing`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import ADVANCED, DIALED
from relay.config.types import Count, Name, Positive, PositiveSeconds, SecretRef, Section, Text


class Tracing(Section, frozen=True, kw_only=True):
    """Exports message spans to an OpenTelemetry collector, using OTLP over HTTP (docs/deployment/monitoring.md#traces).

    Requires the `otel` extra (docs/getting-started/installation.md#extras).
    """

    url: Annotated[
        Text | SecretRef,
        Meta(description="`http://` or `https://` URL of the collector: `http://127.0.0.1:4318/v1/traces`"),
        DIALED,
    ]
    service: Annotated[Name, Meta(description="name of the service in the traces")] = "relay"
    one_in: Annotated[
        Count,
        Meta(
            description="sampling: start a trace for one in this many messages without a `traceparent`; 1: all, 0: "
            "none. If a message has one, its sender decides"
        ),
    ] = 100
    traced_per_s_max: Annotated[
        Positive, Meta(description="messages per second that get spans; others keep their `traceparent`")
    ] = 200
    spans_max: Annotated[
        Positive, Meta(description="spans buffered for the collector; further ones are dropped"), ADVANCED
    ] = 4096
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for a request to the collector")] = 5.0
    pause_s: Annotated[PositiveSeconds, Meta(description="how long to stop recording spans after a failed export")] = (
        10.0
    )
