"""Errors that share their code with others, but for which a dialect has an error of its own.

An error frame has the case's number in the internal field ``ERROR_CASE``. Nodes pass it on beside the frame, so a
client sees only the code of the base class.
"""

from __future__ import annotations

from typing import Final

from relay import errors
from relay.wire import kinds
from relay.wire.message import Message


class PolicyConflict(errors.Conflict):
    """A procedure's other providers use another sharing policy."""


class AllProvidersBusy(errors.LimitExceeded):
    """Every provider of a procedure is at its concurrency limit."""


class AllProvidersDeclined(errors.NoProvider):
    """Every provider of a procedure has declined the call."""


CASE_NUMBERS: Final[dict[type[errors.RelayError], int]] = {
    PolicyConflict: 1,
    AllProvidersBusy: 2,
    AllProvidersDeclined: 3,
}


def encode_case(message: Message) -> bytes:
    """Return the case of an error frame as one byte, or no bytes if ``message`` has none."""
    number = message.get(kinds.ERROR_CASE)
    return b"" if number is None else bytes((number,))


def restore_case(message: Message, encoded: bytes) -> None:
    """Give a decoded frame the case that ``encode_case`` has returned."""
    if encoded and message.fields is not None:
        message.fields[kinds.ERROR_CASE] = encoded[0]
