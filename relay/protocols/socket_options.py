"""Applies a listener's ``socket`` settings to its connections.

They are set on each accepted socket, not on the listening one. They therefore also apply to sockets that systemd, the
first worker or an embedding application has opened, and a reload need not reopen the port.
"""

from __future__ import annotations

import math
import socket
from typing import Any, Final

from twisted.protocols.policies import ProtocolWrapper

from relay.config.listener import SocketOptions

_KEEPALIVE_IDLE: Final = "TCP_KEEPIDLE" if hasattr(socket, "TCP_KEEPIDLE") else "TCP_KEEPALIVE"
"""The name of the option for the idle time, which differs on macOS."""


def set_socket_options(transport: Any, options: SocketOptions, *, is_tcp: bool) -> None:
    """Set the options of the socket below ``transport``. Raise ``OSError`` if the system refuses one."""
    while isinstance(transport, ProtocolWrapper):
        transport = transport.transport
    sock = transport.getHandle()

    if options.receive_buffer_bytes:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, options.receive_buffer_bytes)
    if options.send_buffer_bytes:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, options.send_buffer_bytes)
    if not (is_tcp and options.has_keepalive):
        return

    sock.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    # The kernel counts whole seconds.
    for name, value in (
        (_KEEPALIVE_IDLE, math.ceil(options.keepalive_idle_s)),
        ("TCP_KEEPINTVL", math.ceil(options.keepalive_interval_s)),
        ("TCP_KEEPCNT", options.keepalive_probes),
    ):
        if value:
            sock.setsockopt(socket.IPPROTO_TCP, getattr(socket, name), value)
