"""Gives SIGHUP an answer, so that ``systemctl reload`` fails if the node refuses the configuration.

The unit's ``ExecReload=`` command has no credential for the admin API. It listens on a socket in the unit's
``RuntimeDirectory=``, sends the signal, and reads the outcome from the connection that the node then opens.
"""

from __future__ import annotations

import os
import signal
import socket
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Final

from relay.errors import ConfigError, DeadlineExceeded, RelayError

APPLIED: Final = "applied"
"""The answer after a reload. Any other is the reason for a refusal."""
ANSWER_WAIT_S: Final = 60.0
SEND_WAIT_S: Final = 1.0


def request_reload(pid: int) -> None:
    """Make the node with the process ID ``pid`` reload its configuration. Raises ``RelayError`` unless it has."""
    path = _socket_path()
    if path is None:
        raise ConfigError("only a systemd unit with RuntimeDirectory= can run this command; use `relay node reload`")

    try:
        with socket.socket(socket.AF_UNIX) as listener:
            path.unlink(missing_ok=True)
            listener.bind(str(path))
            listener.listen()
            listener.settimeout(ANSWER_WAIT_S)
            os.kill(pid, signal.SIGHUP)
            connection, _ = listener.accept()
        path.unlink()
        connection.settimeout(ANSWER_WAIT_S)
        with connection, connection.makefile(encoding="utf-8") as stream:
            answer = stream.read()
    except TimeoutError:
        raise DeadlineExceeded(f"the node has not answered within {ANSWER_WAIT_S:g} s; see its log") from None
    except OSError as error:
        raise RelayError(f"cannot ask process {pid} to reload, through {path}: {error}") from None
    if answer != APPLIED:
        raise ConfigError(answer or "the reload has failed; see the node's log")


@contextmanager
def answering_reload() -> Iterator[Callable[[str], None]]:
    """Yield a function that sends the answer to ``request_reload``, or does nothing if no command is waiting.

    Enter this before reading the configuration, so that a command never gets the outcome for an earlier file.
    """
    path = _socket_path()
    if path is None:
        yield lambda answer: None
        return

    with socket.socket(socket.AF_UNIX) as connection:

        def send(answer: str) -> None:
            with suppress(OSError):
                connection.sendall(answer.encode(errors="backslashreplace"))

        connection.settimeout(SEND_WAIT_S)
        with suppress(OSError):
            connection.connect(str(path))
        yield send


def _socket_path() -> Path | None:
    directory, _, _ = os.environ.get("RUNTIME_DIRECTORY", "").partition(":")  # A unit can have several.
    return Path(directory, "reload-answer.sock") if directory else None
