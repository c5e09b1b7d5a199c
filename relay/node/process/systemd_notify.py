"""Reports the node's state to a service manager, for a systemd unit with ``Type=notify``; see sd_notify(3)."""

from __future__ import annotations

import os
import socket
from typing import Final

from twisted.logger import Logger

log = Logger(namespace="relay.tap")

READY: Final = "READY=1"
RESTARTING: Final = "RELOADING=1"
"""systemd's state for a service that will report ``READY`` again. After ``STOPPING``, it would expect an exit."""
STOPPING: Final = "STOPPING=1"
TIMEOUT_S: Final = 1.0


def notify_service_manager(state: str) -> None:
    """Send ``state`` if a service manager has asked for it. A failure is logged, and does not stop the node."""
    address = os.environ.get("NOTIFY_SOCKET", "")
    if not address or not hasattr(socket, "AF_UNIX"):
        return
    if address.startswith("@"):  # the abstract namespace
        address = "\0" + address[1:]

    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            manager.settimeout(TIMEOUT_S)
            manager.sendto(state.encode(), address)
    except OSError as error:
        log.warn("the service manager cannot be notified (NOTIFY_SOCKET): {error}", error=str(error))
