"""The headers of a sample gRPC request."""

from __future__ import annotations

HEAD = [(":method", "POST"), (":scheme", "http"), (":authority", "localhost"), ("content-type", "application/grpc")]
