"""Checks the ``tracing`` section."""

from __future__ import annotations

from collections.abc import Iterator
from importlib.util import find_spec

from relay.config import Config
from relay.node.checks.common import MissingResource, check_http_url
from relay.util.extras import install_hint


def check_tracing(config: Config) -> Iterator[str]:
    """Check the collector's URL, and that OpenTelemetry is installed."""
    tracing = config.tracing
    if tracing is None:
        return
    yield from check_http_url("tracing.url", tracing.url)
    if find_spec("opentelemetry") is None or find_spec("opentelemetry.exporter.otlp.proto.http") is None:
        yield MissingResource(f"tracing: the OpenTelemetry SDK is not installed; {install_hint('otel')}")
