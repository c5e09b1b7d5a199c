"""relay's exception hierarchy and its error codes.

Every error that can be sent to a peer has three attributes:

    code        a number that identifies the error class
    temporary   whether the same request may succeed later
    outcome     ``not_done`` if the request had no effect, ``unknown`` if it may have had one

The codes are part of the protocol (``docs/reference/protocol.md``, "Errors") and are never reused. Codes from
:data:`APPLICATION_CODE_MIN` upwards belong to applications.
"""

from __future__ import annotations

import sys
from typing import ClassVar, Literal

Outcome = Literal["not_done", "unknown"]

APPLICATION_CODE_MIN = 1000
_CALLING_LIBRARIES = ("twisted.", "asyncio.", "autobahn.")
"""The packages that call relay's code, as a protocol or a callback."""


class RelayError(Exception):
    """Base class of all relay errors.

    ``str(error)`` is for people. Programs should use ``code``, ``temporary`` and ``outcome``.
    """

    code: ClassVar[int] = 1
    label: ClassVar[str] = "internal"
    temporary: bool = False
    outcome: Outcome = "not_done"
    _describes_handled_call = True
    """Whether ``outcome`` still applies if this error escapes from a handler. See ``relay.wire._handler_errors``."""

    def __init__(self, message: str = "", *, temporary: bool | None = None, outcome: Outcome | None = None) -> None:
        super().__init__(message or self.label.replace("_", " "))
        if temporary is not None:
            self.temporary = temporary
        if outcome is not None:
            self.outcome = outcome
        self._describes_handled_call = not _is_created_by_relay()


def _is_created_by_relay() -> bool:
    """Return whether relay, rather than an application, is calling the constructor of an error.

    Both use the same classes, and a traceback does not show the origin of an error that arrives through a future.
    Compiled code has no frames, so for it the nearest one may be that of the library which has called it.
    """
    frame = sys._getframe(1)
    while frame.f_globals is globals() and frame.f_back is not None:
        frame = frame.f_back
    module = frame.f_globals.get("__name__", "")
    return is_own_module(module) or module.startswith(_CALLING_LIBRARIES)


def is_own_module(name: str) -> bool:
    """Return whether a module is relay's own code. Those that applications add to ``relay.plugins`` are not."""
    return name.startswith("relay.") and not name.startswith(("relay.plugins.", "relay.test."))


class InternalError(RelayError):
    """An unexpected failure inside relay. The node logs the traceback."""

    outcome: Outcome = "unknown"


class ConfigError(RelayError):
    """The configuration is invalid.

    The message gives the file, the setting, the expected value and the closest valid name.
    """

    code = 2
    label = "configuration"


# --- invalid input from a peer ------------------------------------------------------------------------------------


class RemoteProtocolError(RelayError):
    """The peer violated the protocol. The connection is closed with reason ``protocol``."""

    code = 10
    label = "protocol"


class FrameTooLarge(RemoteProtocolError):
    """A frame exceeds a size limit, before or after decompression. The connection is closed with ``too_large``."""

    code = 11
    label = "too_large"


class Unsupported(RelayError):
    """The receiver does not support this frame kind, critical flag, critical field or option."""

    code = 12
    label = "unsupported"


class BadName(RelayError):
    """A name or pattern is not syntactically valid."""

    code = 13
    label = "bad_name"


class BadBody(RelayError):
    """The frame is well formed, but its body or one of its fields is not valid for its kind."""

    code = 14
    label = "bad_body"


class FilterError(RelayError):
    """A transfer filter is unknown, fails its integrity check, or expands the body beyond the limit."""

    code = 15
    label = "filter"


# --- authentication and authorization -----------------------------------------------------------------------------


class Unauthenticated(RelayError):
    """The client did not present valid credentials."""

    code = 20
    label = "unauthenticated"


class Denied(RelayError):
    """The session's permissions do not allow this."""

    code = 21
    label = "denied"


class Expired(RelayError):
    """The session's credentials have expired or were revoked."""

    code = 22
    label = "expired"


class AuthUnavailable(RelayError):
    """The authentication backend (a key URL, an auth webhook or a plugin) is not responding."""

    code = 23
    label = "auth_unavailable"
    temporary = True


class Refused(RelayError):
    """An application hook rejected this message."""

    code = 24
    label = "refused"


# --- routing and lookup -------------------------------------------------------------------------------------------


class NoReceiver(RelayError):
    """The addressed user, device, session or node is not connected."""

    code = 30
    label = "no_receiver"
    temporary = True


class NoProvider(RelayError):
    """No provider is currently registered for the procedure."""

    code = 31
    label = "no_provider"
    temporary = True


class ProviderLost(RelayError):
    """The provider disconnected after it received the call."""

    code = 32
    label = "provider_lost"
    temporary = True
    outcome: Outcome = "unknown"


class DeadlineExceeded(RelayError):
    """No reply arrived before the deadline."""

    code = 33
    label = "deadline"
    temporary = True
    outcome: Outcome = "unknown"


class Cancelled(RelayError):
    """The caller cancelled the request."""

    code = 34
    label = "cancelled"
    outcome: Outcome = "unknown"


class NotFound(RelayError):
    """The named subscription, registration, message or other resource does not exist."""

    code = 35
    label = "not_found"


class Conflict(RelayError):
    """The resource already exists, or the request conflicts with its current state."""

    code = 36
    label = "conflict"


class Gone(RelayError):
    """The requested part of a history is no longer retained. Fetch the current state and continue from there."""

    code = 37
    label = "gone"


# --- limits and availability --------------------------------------------------------------------------------------


class RateExceeded(RelayError):
    """A rate limit was exceeded."""

    code = 40
    label = "rate"
    temporary = True


class LimitExceeded(RelayError):
    """A limit on a count, such as of subscriptions, registrations or pending calls, was reached."""

    code = 41
    label = "limit"


class Full(RelayError):
    """A store or queue is full."""

    code = 42
    label = "full"
    temporary = True


class Unavailable(RelayError):
    """The node is starting or stopping, or something it depends on is unavailable."""

    code = 43
    label = "unavailable"
    temporary = True


class RoomSetAside(Unavailable):
    """A room waits for an operator after too many crashes. It has the code of a paused room, so ``data`` marks it."""

    data: ClassVar[object] = {"set_aside": "crashes"}


class ConnectionClosed(RelayError):
    """The session ended before the reply arrived."""

    code = 44
    label = "connection_closed"
    temporary = True
    outcome: Outcome = "unknown"


# --- from applications --------------------------------------------------------------------------------------------


class ApplicationError(RelayError):
    """An error defined by the application that provides a procedure.

    Attributes:
        app_code: The application's error code, 1000 or greater.
        data: Optional details, which must be serializable as JSON.
    """

    code = APPLICATION_CODE_MIN
    label = "application"
    outcome: Outcome = "unknown"

    def __init__(
        self,
        message: str = "",
        *,
        app_code: int = APPLICATION_CODE_MIN,
        data: object = None,
        temporary: bool | None = None,
        outcome: Outcome | None = None,
    ) -> None:
        super().__init__(message, temporary=temporary, outcome=outcome)
        self.app_code = app_code
        self.data = data


class RemoteError(RelayError):
    """An error from a peer, with a code that this version of relay does not know. ``number`` holds the code."""

    def __init__(self, message: str, number: int, *, temporary: bool, outcome: Outcome) -> None:
        super().__init__(message, temporary=temporary, outcome=outcome)
        self.number = number


def _subclasses(base: type[RelayError]) -> list[type[RelayError]]:
    descendants = []
    for subclass in base.__subclasses__():
        descendants.append(subclass)
        descendants.extend(_subclasses(subclass))
    return descendants


BY_CODE: dict[int, type[RelayError]] = {
    error_class.code: error_class
    for error_class in _subclasses(RelayError)
    if error_class not in (RemoteError, ApplicationError, RoomSetAside)
}


def number_of(error: RelayError) -> int:
    """Return the error code to send on the wire for ``error``."""
    if isinstance(error, ApplicationError):
        return error.app_code
    if isinstance(error, RemoteError):
        return error.number
    return error.code


def from_wire(number: int, message: str, *, temporary: bool, outcome: Outcome, data: object = None) -> RelayError:
    """Build the exception for an error code received from a peer.

    An unknown code below 1000 becomes :class:`RemoteError`. Codes from 1000 upwards become :class:`ApplicationError`.
    """
    if number >= APPLICATION_CODE_MIN:
        return ApplicationError(message, app_code=number, data=data, temporary=temporary, outcome=outcome)
    error_class = BY_CODE.get(number)
    if error_class is None:
        return RemoteError(message, number, temporary=temporary, outcome=outcome)
    if error_class is Unavailable and data == RoomSetAside.data:
        error_class = RoomSetAside
    error = error_class(message, temporary=temporary, outcome=outcome)
    if error_class in (NotFound, Gone) and isinstance(data, dict) and data.get("reason") == "closed":
        vars(error)["data"] = data  # A join with the key of a finished match reports its result in this way.
    return error
