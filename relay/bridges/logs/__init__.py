"""Sends the log to other systems.

Modules:
    exporter   the bounded queue and the retries that all destinations share
    syslog     syslog over UDP, TCP, TLS and Unix sockets
    otlp       OpenTelemetry's protocol over HTTP
"""
