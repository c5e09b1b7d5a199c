"""Raises and monitors the process's limit on file descriptors. Each connection needs one."""

from __future__ import annotations

import errno
import os
from typing import Final

from twisted.internet.interfaces import IReactorTime
from twisted.logger import Logger

from relay.util.log_throttle import LogThrottle, suppressed_suffix
from relay.util.platforms import IS_POSIX
from relay.util.process_limits import open_files_limit, raise_open_files_limit

log = Logger()

REMEDY: Final = (
    "raise it for the node: `ulimit -n`, or LimitNOFILE= of its systemd unit"
    if IS_POSIX
    else "for more, run the node on Linux"
)


def raise_fd_limit(connections_max: int) -> None:
    """Raise the soft limit to the hard limit. Log a message if the result is still below ``connections_max``."""
    hard = raise_open_files_limit()
    if hard is not None and 0 <= hard < connections_max:
        log.info(
            "this process is limited to {hard} files and connections, fewer than limits.connections_max; {cure}",
            hard=hard,
            cure=REMEDY,
        )


def cap_at_half_fd_limit(requested: int, setting: str) -> int:
    """Return ``requested``, a number of file descriptors, capped at half of the process's limit.

    The other half is left for connections and stores. ``setting`` is the configuration key that ``requested`` was read
    from. It appears in the warning that is logged if the number is capped.
    """
    soft = open_files_limit()
    if not 0 <= soft // 2 < requested:
        return requested
    log.warn(
        "{setting} is {half} instead of {wanted}, half of the {soft} files and connections that the system "
        "allows; {cure}",
        setting=setting,
        half=soft // 2,
        wanted=requested,
        soft=soft,
        cure=REMEDY,
    )
    return soft // 2


class FdExhaustionMonitor:
    """Warns when file descriptors run out, because the kernel or libuv then drops connections silently."""

    def __init__(self, clock: IReactorTime) -> None:
        self._log_throttle = LogThrottle(clock, 10.0)

    def check(self) -> None:
        """Try to open a descriptor, and log a rate-limited warning if none is left."""
        try:
            os.close(os.open(os.devnull, os.O_RDONLY))
        except OSError as error:
            if error.errno not in (errno.EMFILE, errno.ENFILE):
                return
            suppressed = self._log_throttle.check("descriptors")
            if suppressed is not None:
                log.warn(
                    "connections are refused: all of the {soft} files and connections that the system allows are "
                    "open; {cure}{others}",
                    soft=open_files_limit(),
                    cure=REMEDY,
                    others=suppressed_suffix(suppressed),
                )
