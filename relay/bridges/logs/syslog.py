"""Sends log records to a syslog server.

Records that are sent over the network have the format of RFC 5424. Over UDP, each record is one datagram. Over TCP and
TLS, each record is preceded by its length (RFC 6587, RFC 5425). On a Unix socket, the traditional syslog format is used
instead, because that is the only format that journald understands.

The sockets are blocking and are used from the reactor's thread pool, one batch at a time.
"""

from __future__ import annotations

import os
import re
import socket
import ssl
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final

from relay.bridges.logs.exporter import LogRecord
from relay.config.addresses import host_and_port
from relay.config.log_export import Syslog
from relay.errors import ConfigError, Unavailable
from relay.util.log_text import SYSLOG_SEVERITIES
from relay.util.reactor_interface import IReactor
from relay.util.stdlib_tls import create_tls_context
from relay.util.threads import BLOCKING_CLIENTS

FACILITIES: Final = {"user": 1, "daemon": 3} | {f"local{number}": 16 + number for number in range(8)}
RECORD_BYTES_MAX: Final = 8000
"""Longer records are truncated. This is just under rsyslog's default limit."""
APP_NAME_MAX: Final = 48
HOST_NAME_MAX: Final = 255


class SyslogSink:
    """A ``LogSink`` for syslog. The constructor raises ``ConfigError`` if the address or ``ca`` is invalid.

    Args:
        text: A function that formats a record's ``entry`` as the text of the syslog message.
    """

    def __init__(self, section: Syslog, text: Callable[[dict[str, Any]], str], reactor: IReactor) -> None:
        self._section = section
        self._format_entry = text
        self._reactor = reactor
        self._scheme, self._target = parse_address(str(section.address))
        self._host = _header_field(socket.gethostname(), HOST_NAME_MAX)
        self._program = _header_field(section.service, APP_NAME_MAX)
        self._socket: socket.socket | None = None
        self._closed = False
        try:
            self._tls = create_tls_context(section.ca) if self._scheme == "tls" else None
        except OSError as error:
            raise ConfigError(f"log.syslog.ca: {section.ca}: {error.strerror}") from None

    async def send(self, batch: list[LogRecord]) -> None:
        """Send records, removing each from ``batch`` once it is written. Raises ``Unavailable``."""
        await BLOCKING_CLIENTS.run(self._reactor, self._write, batch)

    async def close(self) -> None:
        """Close the socket, which interrupts any blocked write."""
        self._closed = True
        self._disconnect()

    def encode(self, record: LogRecord) -> bytes:
        """Return the bytes to write for a record."""
        entry = record.entry
        priority = FACILITIES[self._section.facility] * 8 + SYSLOG_SEVERITIES[entry["level"]]
        if self._scheme == "unix":
            header = f"<{priority}>{self._program}[{os.getpid()}]:"
        else:
            header = f"<{priority}>1 {entry['time']} {self._host} {self._program} {os.getpid()} - -"

        data = f"{header} {self._format_entry(entry)}".encode()[:RECORD_BYTES_MAX]
        data = data.decode(errors="ignore").encode()  # Truncating may have split a character.
        return b"%d %s" % (len(data), data) if self._scheme in ("tcp", "tls") else data

    def _write(self, batch: list[LogRecord]) -> None:
        try:
            connection = self._socket
            if connection is None or _has_ended(connection):
                self._disconnect()
                connection = self._connect()
            while batch and not self._closed:
                connection.sendall(self.encode(batch[0]))
                del batch[0]
        except (OSError, UnicodeError) as error:  # UnicodeError: an invalid host name
            self._disconnect()
            raise Unavailable(f"{self._section.address}: {error}") from None

    def _connect(self) -> socket.socket:
        target = self._target
        timeout_s = self._section.timeout_s
        if self._scheme in ("tcp", "tls"):
            self._socket = socket.create_connection(target, timeout_s)
            if self._tls is not None:
                self._socket = self._tls.wrap_socket(self._socket, server_hostname=target[0])
            return self._socket

        family = socket.AF_UNIX
        if self._scheme == "udp":
            family, _, _, _, target = socket.getaddrinfo(target[0], target[1], type=socket.SOCK_DGRAM)[0]
        connection = self._socket = socket.socket(family, socket.SOCK_DGRAM)
        connection.settimeout(timeout_s)
        connection.connect(target)
        return connection

    def _disconnect(self) -> None:
        connection, self._socket = self._socket, None
        if connection is not None:
            with connection, suppress(OSError):  # it may not be connected
                connection.shutdown(socket.SHUT_RDWR)


def parse_address(address: str) -> tuple[str, Any]:
    """Parse ``log.syslog.address``. Raises ``ConfigError``.

    Return its scheme, together with either a socket path or a host and port.
    """
    scheme, _, rest = address.partition(":")
    if scheme == "unix" and rest.startswith("/"):
        return scheme, rest
    if scheme in ("udp", "tcp", "tls") and rest.startswith("//"):
        with suppress(ValueError):
            return scheme, host_and_port(rest[2:])
    raise ConfigError("log.syslog.address: expected udp://HOST:PORT, tcp://HOST:PORT, tls://HOST:PORT or unix:/PATH")


def _has_ended(connection: socket.socket) -> bool:
    """Return whether the server has closed the connection.

    This is checked before writing, because a write to a closed connection appears to succeed but loses the record.
    """
    if connection.type != socket.SOCK_STREAM:
        return False
    timeout_s = connection.gettimeout()
    connection.setblocking(False)
    try:
        return not connection.recv(RECORD_BYTES_MAX)
    except OSError as error:
        return not isinstance(error, BlockingIOError | ssl.SSLWantReadError)
    finally:
        connection.settimeout(timeout_s)


def _header_field(text: str, length_max: int) -> str:
    """Convert ``text`` to a syslog header field, which may contain only printable ASCII and no spaces."""
    return re.sub(r"[^!-~]", "_", text)[:length_max] or "-"
