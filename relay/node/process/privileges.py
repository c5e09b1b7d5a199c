"""Support for dropping root privileges (``twistd --uid``) and for reporting start-up errors from a daemon.

Ports and data files are opened as root, and ownership of the files is then transferred to the target user. If that user
cannot read a certificate, the node warns at start-up. The first load of the certificate succeeds, because the node is
still root. Without the warning, the problem would therefore go unnoticed until the certificate is renewed and has to be
loaded again.
"""

from __future__ import annotations

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TextIO

from relay.config import Config
from relay.errors import ConfigError
from relay.util import platforms

CONFIG_ERROR_NAME: Final = f"{ConfigError.__module__}.{ConfigError.__name__}"


class DaemonStartupTerminal:
    """Keeps the launching shell's terminal open for start-up errors. Create it before twistd daemonizes."""

    def __init__(self) -> None:
        terminal = sys.__stderr__
        self._fd: int | None = None
        if terminal is not None:
            self._fd = os.dup(terminal.fileno())
            setattr(sys, "__stderr__", _ConfigErrorFilter(terminal))  # noqa: B010 - its type is final

    def isatty(self) -> bool:
        """Return whether a person sees the lines, rather than a file or a pipe."""
        return self._fd is not None and os.isatty(self._fd)

    def write_line(self, line: str) -> None:
        """Write a line to the terminal."""
        if self._fd is not None:
            with suppress(OSError):
                os.write(self._fd, f"{line}\n".encode())

    def release(self) -> None:
        """Close the terminal once the daemon is running, so that the daemon does not hold it open."""
        if self._fd is not None:
            os.close(self._fd)
            self._fd = None


class _ConfigErrorFilter:
    """Wraps standard error so that a ``ConfigError`` is printed only once. twistd would add a truncated copy."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        return len(text) if CONFIG_ERROR_NAME in text else self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def chown_files(config: Config, logfile: str, uid: int, gid: int | None) -> None:
    """Change the owner of the log file and the data files from root to ``uid``. May raise ``ConfigError``."""
    data = Path(config.data)
    log = config.log.file or logfile
    try:
        group = platforms.primary_group(uid) if gid is None else gid
        paths = [data, *data.rglob("*")]
        if log:
            paths.append(Path(log))
        for path in paths:
            status = path.lstat()
            if status.st_uid == 0 and (stat.S_ISDIR(status.st_mode) or stat.S_ISREG(status.st_mode)):
                os.chown(path, uid, group, follow_symlinks=False)
    except KeyError:
        raise ConfigError(f"--uid {uid}: there is no such user; give --gid, too") from None
    except OSError as error:
        raise ConfigError(f"{error.filename or data}: {error.strerror}") from None


def unreadable_certificates(config: Config) -> Iterator[str]:
    """Yield a warning for each certificate file that the current user cannot read."""
    for listener in config.listeners:
        tls = listener.tls
        if tls is None:
            continue
        for path in (tls.certificate, tls.key, tls.client_ca):
            if path and not os.access(path, os.R_OK):
                yield (
                    f"listener {listener.label}: user {os.getuid()} may not read {path}: when the certificate is "
                    "renewed, the old one stays in use. Let this user, or a group of it, read the file"
                )
