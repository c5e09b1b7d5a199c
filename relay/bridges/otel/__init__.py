"""Exports message spans to OpenTelemetry."""
