"""Starting as root and working as somebody else (``twistd --uid``), and starting as a daemon, while a shell waits.

Ports and data are opened as root. What the node made by then is given to the user it works as; certificates that this
user may not read are told at the start, not when the first of them is renewed.
"""

from __future__ import annotations

import os
import pwd
import stat
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, Final, TextIO

from relay.config import Config
from relay.errors import ConfigError

MISTAKE: Final = f"{ConfigError.__module__}.{ConfigError.__name__}"


class DaemonStartupTerminal:
    """The terminal of the shell that waits until twistd's daemon runs; made before twistd lets go of it."""

    def __init__(self) -> None:
        terminal = sys.__stderr__
        self._file: int | None = None
        if terminal is not None:
            self._file = os.dup(terminal.fileno())
            setattr(sys, "__stderr__", _Terse(terminal))  # noqa: B010 - its type is final

    def tell(self, line: str) -> None:
        """Write a line there."""
        if self._file is not None:
            with suppress(OSError):
                os.write(self._file, f"{line}\n".encode())

    def release(self) -> None:
        """The daemon runs: a terminal that it held would not close."""
        if self._file is not None:
            os.close(self._file)
            self._file = None


class _Terse:
    """Standard error without twistd's beginning of a sentence that is there as a whole already."""

    def __init__(self, stream: TextIO) -> None:
        self._stream = stream

    def write(self, text: str) -> int:
        """As ``TextIO``."""
        return len(text) if MISTAKE in text else self._stream.write(text)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._stream, name)


def hand_over(config: Config, logfile: str, uid: int, gid: int | None) -> None:
    """Give the data directory, what is in it, and the log to ``uid``, where root has them. Raises ``ConfigError``."""
    data = Path(config.data)
    log = config.log.file or logfile
    try:
        group = pwd.getpwuid(uid).pw_gid if gid is None else gid
        for path in (data, *data.rglob("*"), *([Path(log)] if log else [])):
            found = path.lstat()
            if found.st_uid == 0 and (stat.S_ISDIR(found.st_mode) or stat.S_ISREG(found.st_mode)):
                os.chown(path, uid, group, follow_symlinks=False)
    except KeyError:
        raise ConfigError(f"--uid {uid}: there is no such user; give --gid, too") from None
    except OSError as error:
        raise ConfigError(f"{error.filename or data}: {error.strerror}") from None


def out_of_reach(config: Config) -> Iterator[str]:
    """A sentence for each file of a certificate that this user may not read again."""
    for listener in config.listeners:
        tls = listener.tls
        for path in (tls.certificate, tls.key, tls.client_ca) if tls is not None else ():
            if path and not os.access(path, os.R_OK):
                yield (
                    f"listener {listener.label}: user {os.getuid()} may not read {path}: when the certificate is "
                    "renewed, the old one stays in use. Let this user, or a group of it, read the file"
                )
