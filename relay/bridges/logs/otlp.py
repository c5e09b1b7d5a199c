"""Sends log records to an OpenTelemetry collector, using the JSON encoding of OTLP over HTTP.

This does not use the OpenTelemetry SDK, whose API for logs is still private.

Source: https://opentelemetry.io/docs/specs/otlp/.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from typing import Any, Final

import msgspec

from relay.bridges.logs.exporter import BatchRejected, LogRecord
from relay.bridges.registries.http_client import ERROR_BODY_BYTES_MAX, RegistryHttpClient, load_tls_context
from relay.config.egress_proxy import EgressProxy
from relay.config.log_export import OtlpLogs
from relay.errors import Unavailable
from relay.util.http_fetch import FetchFailed
from relay.util.reactor_interface import IReactor

SEVERITIES: Final = {"debug": 5, "info": 9, "warn": 13, "error": 17, "critical": 21}
RETRYABLE: Final = (429, 502, 503, 504)
RESPONSE_BYTES_MAX: Final = 65_536
REQUEST_BYTES_MAX: Final = 1_000_000
"""A larger batch takes several requests. This is just under nginx's default limit."""
TEXT_CHARACTERS_MAX: Final = 65_536
"""A longer message or traceback is truncated, so that any one record fits into a request."""


class OtlpSink:
    """A ``LogSink`` for OTLP. The constructor raises ``ConfigError`` if ``ca`` cannot be loaded.

    Attributes:
        resource: The attributes that describe this process.
    """

    def __init__(self, section: OtlpLogs, reactor: IReactor, proxy: EgressProxy | None = None) -> None:
        self.resource = {"service.name": section.service}
        self._url = str(section.url)
        self._headers = {header.name.encode(): str(header.value).encode() for header in section.headers}
        self._headers[b"Content-Type"] = b"application/json"
        tls = load_tls_context(section.ca, "log.otlp.ca")
        self._client = RegistryHttpClient(reactor, tls, section.timeout_s, RESPONSE_BYTES_MAX, proxy)

    async def send(self, batch: list[LogRecord]) -> None:
        """Send records, removing each from ``batch`` once it is sent. Raises ``Unavailable`` or ``BatchRejected``."""
        while batch:
            count = len(batch)
            body = encode(self.resource, batch)
            while len(body) > REQUEST_BYTES_MAX and count > 1:
                count //= 2
                body = encode(self.resource, batch[:count])
            await self._post(body)
            del batch[:count]

    async def _post(self, body: bytes) -> None:
        try:
            response = await self._client.send(b"POST", self._url, self._headers, body)
        except FetchFailed as error:
            raise Unavailable(str(error)) from None
        if not 200 <= response.status < 300:
            text = f"status {response.status}, {response.body[:ERROR_BODY_BYTES_MAX].decode('utf-8', 'replace')!r}"
            if response.status in RETRYABLE:
                raise Unavailable(text)
            raise BatchRejected(text)

    async def close(self) -> None:
        """Close the idle connection."""
        await self._client.close()


def encode(resource: Mapping[str, str], records: list[LogRecord]) -> bytes:
    """Encode an ``ExportLogsServiceRequest``. The records are grouped by logger, with one scope for each."""
    by_logger: dict[str, list[dict[str, Any]]] = {}
    for record in records:
        by_logger.setdefault(record.entry["logger"], []).append(_log_record(record))
    scopes = [{"scope": {"name": name}, "logRecords": log_records} for name, log_records in by_logger.items()]
    logs = {"resource": {"attributes": _attributes(resource)}, "scopeLogs": scopes}
    return msgspec.json.encode({"resourceLogs": [logs]})


def _log_record(record: LogRecord) -> dict[str, Any]:
    entry = record.entry
    encoded = {
        "timeUnixNano": str(round(record.time_s * 1e6) * 1000),
        "severityNumber": SEVERITIES[entry["level"]],
        "severityText": entry["level"],
        "body": _any_value(entry["message"]),
        "attributes": _attributes(entry.get("fields", {}) | {"exception.stacktrace": entry.get("traceback")}),
    }
    if "trace_id" in entry:
        encoded |= {"traceId": entry["trace_id"], "spanId": entry["span_id"]}
    return encoded


def _attributes(values: Mapping[str, object]) -> list[dict[str, object]]:
    return [{"key": key, "value": _any_value(value)} for key, value in values.items() if value is not None]


def _any_value(value: object) -> dict[str, object]:
    if isinstance(value, bool):
        return {"boolValue": value}
    if isinstance(value, int):
        return {"intValue": str(int(value))}
    if isinstance(value, float) and math.isfinite(value):
        return {"doubleValue": value}
    return {"stringValue": str(value)[:TEXT_CHARACTERS_MAX]}
