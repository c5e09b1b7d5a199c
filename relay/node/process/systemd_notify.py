"""Reports the node's state to a service manager, for a systemd unit with ``Type=notify``; see sd_notify(3)."""

from __future__ import annotations

import os
import socket
from collections.abc import Mapping
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

log = Logger()

READY: Final = "READY=1"
RESTARTING: Final = "RELOADING=1"
"""systemd's state for a service that will report ``READY`` again. After ``STOPPING``, it would expect an exit."""
STOPPING: Final = "STOPPING=1"
TIMEOUT_S: Final = 1.0
FEEDS_PER_PERIOD: Final = 4
RESTART_PERIOD_US: Final = 660_000_000
"""The watchdog's period while the node ends and starts again. It is what the shipped unit allows for the two."""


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


class WatchdogFeeder:
    """Sends keep-alive messages if the unit has ``WatchdogSec=``; see sd_watchdog_enabled(3).

    They come from the reactor, and not from a thread, so that they cease when the reactor hangs.
    """

    def __init__(self, clock: IReactorTime, environment: Mapping[str, str]) -> None:
        self._clock = clock
        period = environment.get("WATCHDOG_USEC", "")
        is_for_this_process = environment.get("WATCHDOG_PID") in (None, str(os.getpid()))
        self._period_us = int(period) if is_for_this_process and period.isdecimal() else 0

    def start(self) -> None:
        """Begin to feed the watchdog. Call this only when the node is ready, because the first message arms it."""
        if self._period_us:
            notify_service_manager(f"WATCHDOG_USEC={self._period_us}")  # A restart has left a longer period.
            self._schedule()

    def lengthen_period(self) -> None:
        """Allow for a stop or restart. No reactor runs while the process waits for its threads, or starts again."""
        if self._period_us:
            notify_service_manager(f"WATCHDOG_USEC={max(self._period_us, RESTART_PERIOD_US)}")

    def _schedule(self) -> None:
        self._clock.callLater(self._period_us / 1e6 / FEEDS_PER_PERIOD, self._feed)

    def _feed(self) -> None:
        notify_service_manager("WATCHDOG=1")
        self._schedule()
