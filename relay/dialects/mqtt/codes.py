"""MQTT 5 reason codes (section 2.4).

This module maps relay's errors and close reasons to reason codes, and reason codes to MQTT 3.1.1 return codes.
"""

from __future__ import annotations

from typing import Final

from relay import errors
from relay.wire import kinds

SUCCESS: Final = 0x00
WITH_WILL: Final = 0x04
NO_SUBSCRIBERS: Final = 0x10
NO_SUBSCRIPTION: Final = 0x11
CONTINUE: Final = 0x18
REAUTHENTICATE: Final = 0x19
FAILURES_FROM: Final = 0x80
UNSPECIFIED: Final = 0x80
MALFORMED: Final = 0x81
PROTOCOL: Final = 0x82
LEVEL: Final = 0x84
CLIENT_ID: Final = 0x85
BAD_LOGIN: Final = 0x86
DENIED: Final = 0x87
UNAVAILABLE: Final = 0x88
BUSY: Final = 0x89
STOPPING: Final = 0x8B
BAD_METHOD: Final = 0x8C
KEEP_ALIVE_TIMEOUT: Final = 0x8D
TAKEN_OVER: Final = 0x8E
BAD_FILTER: Final = 0x8F
BAD_TOPIC: Final = 0x90
NO_SUCH_ID: Final = 0x92
BAD_ALIAS: Final = 0x94
TOO_LARGE: Final = 0x95
TOO_FAST: Final = 0x96
QUOTA: Final = 0x97
ADMINISTRATIVE: Final = 0x98
BAD_PAYLOAD: Final = 0x99
OTHER_SERVER: Final = 0x9C
CONNECTIONS: Final = 0x9F

OF_ERRORS: Final[dict[int, int]] = {
    errors.BadName.code: BAD_TOPIC,
    errors.BadBody.code: BAD_PAYLOAD,
    errors.Unauthenticated.code: DENIED,
    errors.Denied.code: DENIED,
    errors.Expired.code: DENIED,
    errors.Refused.code: DENIED,
    errors.LimitExceeded.code: QUOTA,
    errors.Full.code: QUOTA,
    errors.RateExceeded.code: QUOTA,
}
"""The reason code for each error from the core. The default is ``UNSPECIFIED``."""

DENIALS: Final = frozenset((errors.Unauthenticated.code, errors.Denied.code, errors.Refused.code, errors.BadBody.code))
"""The errors with which permissions or hooks decline a message. So do an application's own error codes."""

OF_CLOSES: Final[dict[int, int]] = {
    kinds.NORMAL: SUCCESS,
    kinds.DRAIN: STOPPING,
    kinds.SLOW_CONSUMER: QUOTA,
    kinds.EXPIRED: DENIED,
    kinds.KICKED: ADMINISTRATIVE,
    kinds.REPLACED: TAKEN_OVER,
    kinds.PROTOCOL: PROTOCOL,
    kinds.IDLE: KEEP_ALIVE_TIMEOUT,
    kinds.TOO_LARGE: TOO_LARGE,
    kinds.RATE: TOO_FAST,
    kinds.UNAUTHORIZED: DENIED,
    kinds.REVOKED: DENIED,
    kinds.LIMIT: QUOTA,
    kinds.UNAVAILABLE: BUSY,
}
"""The DISCONNECT reason code for each of relay's close reasons. The default is ``UNSPECIFIED``."""

_CONNACK_REPLACEMENTS: Final[dict[int, int]] = {STOPPING: UNAVAILABLE, TOO_FAST: CONNECTIONS, BUSY: UNAVAILABLE}
"""Maps reason codes that relay does not send in CONNACK to the codes that it sends there instead."""

_V311_RETURN_CODES: Final[dict[int, int]] = {
    LEVEL: 1,
    CLIENT_ID: 2,
    UNAVAILABLE: 3,
    QUOTA: 3,
    CONNECTIONS: 3,
    UNSPECIFIED: 3,
    BAD_LOGIN: 4,
    DENIED: 5,
}


class MqttProtocolError(errors.RemoteProtocolError):
    """A protocol violation. ``reason`` is the reason code to send, or None to close without a response."""

    def __init__(self, reason: int | None, text: str) -> None:
        super().__init__(text)
        self.reason = reason


class MqttLimitError(MqttProtocolError):
    """A packet exceeds one of relay's limits. The connection closes, but a persistent session remains."""


def connack_reason(reason: int) -> int:
    """Convert a reason code to one that is valid in CONNACK."""
    return _CONNACK_REPLACEMENTS.get(reason, reason)


def v311_refusal(reason: int) -> int | None:
    """Return the MQTT 3.1.1 return code for a rejected CONNECT, or None to close without a CONNACK."""
    return _V311_RETURN_CODES.get(connack_reason(reason))
