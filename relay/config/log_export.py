"""Settings for sending the log to other systems: ``log.syslog`` and ``log.otlp``."""

from __future__ import annotations

from typing import Annotated, Literal

from msgspec import Meta

from relay.config._markers import DIALED, INPUT_PATH, NOT_PRIVATE
from relay.config.types import Name, Positive, PositiveSeconds, Secret, SecretRef, Section, Text

Facility = Literal["user", "daemon", "local0", "local1", "local2", "local3", "local4", "local5", "local6", "local7"]


class LogDestination(Section, frozen=True, kw_only=True):
    """The settings that are common to all log destinations."""

    service: Annotated[Name, Meta(description="name of this program in the records")] = "relay"
    ca: Annotated[
        str, Meta(description="PEM file with the trusted CA certificates; empty: the system's"), INPUT_PATH, NOT_PRIVATE
    ] = ""
    timeout_s: Annotated[PositiveSeconds, Meta(description="time limit for connecting and sending")] = 5.0
    records_max: Annotated[Positive, Meta(description="records waiting to be sent; further ones are dropped")] = 10_000


class Syslog(LogDestination, frozen=True, kw_only=True):
    """Also sends the log to a syslog server (docs/deployment/log-export.md)."""

    address: Annotated[
        Text | SecretRef,
        Meta(description="`udp://HOST:PORT`, `tcp://HOST:PORT`, `tls://HOST:PORT` or `unix:PATH`"),
        DIALED,
    ] = "unix:/dev/log"
    facility: Annotated[Facility, Meta(description="syslog facility of the records")] = "daemon"


class OtlpHeader(Section, frozen=True, kw_only=True):
    """An HTTP header to send to the collector."""

    name: Annotated[str, Meta(pattern=r"^[A-Za-z0-9_-]+\Z", description="name of the header")]
    value: Annotated[Secret, Meta(description="value of the header")]


class OtlpLogs(LogDestination, frozen=True, kw_only=True):
    """Also sends the log to an OpenTelemetry collector, using OTLP over HTTP (docs/deployment/log-export.md)."""

    url: Annotated[
        Text | SecretRef,
        Meta(description="`http://` or `https://` URL of the collector: `http://127.0.0.1:4318/v1/logs`"),
        DIALED,
    ]
    headers: Annotated[tuple[OtlpHeader, ...], Meta(description="additional headers, such as `Authorization`")] = ()
