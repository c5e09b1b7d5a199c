"""Maps errors to exit statuses and one-line error messages."""

from __future__ import annotations

from typing import Final

from relay.cli.terminal import echo, echo_json
from relay.client.protocol.connection import CannotConnect
from relay.errors import ConfigError, DeadlineExceeded, Denied, Expired, Refused, RelayError, Unauthenticated, number_of
from relay.util.escaping import escape

FAILED: Final = 1
USAGE: Final = 2
CANNOT_CONNECT: Final = 3
REFUSED: Final = 4
TIMED_OUT: Final = 5
UNKNOWN: Final = 6
INTERRUPTED: Final = 130

_STATUSES: Final[tuple[tuple[type[RelayError], int], ...]] = (
    (ConfigError, USAGE),
    (CannotConnect, CANNOT_CONNECT),
    (Unauthenticated, REFUSED),
    (Denied, REFUSED),
    (Expired, REFUSED),
    (Refused, REFUSED),
    (DeadlineExceeded, TIMED_OUT),
)


HINTS: Final = {
    "Connection refused": "is the node running, and is this its port?",
    "ConnectionResetError": "does the node have TLS at this port?",
}
"""Maps the ending of a connection error's message to a hint that is appended to the message."""


def exit_status(error: RelayError) -> int:
    """Return the exit status for a command that failed with ``error``."""
    return next((status for type_, status in _STATUSES if isinstance(error, type_)), FAILED)


def show_error(error: RelayError, as_json: bool) -> None:
    """Print ``error`` to standard error, as one line of text or a JSON object."""
    text = " ".join(str(error).split())
    if as_json:
        fields = {
            "error": error.label,
            "code": number_of(error),
            "message": text,
            "temporary": error.temporary,
            "outcome": error.outcome,
        }
        echo_json(fields, err=True)
    else:
        if isinstance(error, CannotConnect):
            text += next((f"; {hint}" for cause, hint in HINTS.items() if text.endswith(cause)), "")
        label = error.label.replace("_", " ")
        line = f"relay: {text}" if label in text else f"relay: {label}: {text}"
        echo(escape(line), err=True)
