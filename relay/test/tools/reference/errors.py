"""Generates the reference of error codes and close codes."""

from __future__ import annotations

from typing import Final

from relay import errors
from relay.admin.rest.problems import problem_of
from relay.test.tools.reference.markdown import docstring, join, table
from relay.wire import kinds

INTRODUCTION: Final = """\
# Errors and close codes

A failed request returns an error, and the connection stays open unless the table says otherwise. When the server
closes a connection, it sends a [close reason](#close-codes).

## Error codes

Every error has a numeric code, a message for people, and two fields that tell you whether to retry:

- `temporary` is true if the same request may succeed later.
- `outcome` is `not_done` if the request had no effect, and `unknown` if it may have had one. After `unknown`, retry
  only if the request is idempotent; see [delivery guarantees](../guides/reconnection.md).

The table gives their usual values; an individual error can differ. In Python, the classes are in `relay.errors` and
derive from `RelayError`. JavaScript has one `RelayError` class, whose `code` you can compare with the name in capitals,
as in `ErrorCode.NOT_FOUND`. The HTTP API returns
[problem details](../guides/http-api.md#errors) with the status shown.
"""
APPLICATIONS: Final = f"""\
Codes from {errors.APPLICATION_CODE_MIN} upwards belong to applications. A provider's error reaches the caller
unchanged, so even a code such as `denied` can come from the provider. In Python, an unknown code below
{errors.APPLICATION_CODE_MIN} raises `RemoteError`.

## Close codes

relay's clients reconnect automatically where the table says so. After `expired` or `revoked`, reconnect only with a new
token. MQTT, WAMP and Centrifuge clients receive the codes of their own protocols.
"""
MEANINGS: Final = {
    kinds.NORMAL: "The session was closed deliberately.",
    kinds.DRAIN: "The node is stopping or draining. Connect to another node, or try again shortly.",
    kinds.SLOW_CONSUMER: "The client read too slowly; see [backpressure](../guides/backpressure.md).",
    kinds.EXPIRED: "The session's token expired.",
    kinds.KICKED: "An operator or a plugin ended the session.",
    kinds.REPLACED: "A newer connection took this one's place.",
    kinds.PROTOCOL: "The client violated the protocol.",
    kinds.IDLE: "The client stopped responding to heartbeats.",
    kinds.TOO_LARGE: "A frame exceeded a size limit.",
    kinds.RATE: "The client exceeded a rate limit.",
    kinds.UNAUTHORIZED: "The client's credentials were missing or rejected. Just after a logout, the goodbye has "
    "`reconnect` all the same: try a new token after `reconnect_after_ms`.",
    kinds.HANDSHAKE_TIMEOUT: "The handshake did not finish in time.",
    kinds.REVOKED: "The session's token was revoked.",
    kinds.LIMIT: "A limit, such as on the number of connections or sessions, was reached.",
    kinds.INTERNAL: "An unexpected error occurred in the node, which logs it.",
    kinds.VERSION_MISMATCH: "The client and the server have no protocol version in common.",
    kinds.UNAVAILABLE: "The node, or something that it depends on, is unavailable.",
}


def page() -> str:
    classes = [each for _, each in sorted(errors.BY_CODE.items()) if each.__module__ == errors.__name__]
    codes = [
        (
            str(each.code),
            f"`{each.label}`",
            f"`{each.__name__}`",
            _yes(each.temporary),
            f"`{each.outcome}`",
            str(problem_of(each()).status),
            docstring(each.__doc__).partition("\n\n")[0],
        )
        for each in (*classes, errors.ApplicationError)
        if each is not errors.ConfigError  # It is raised locally, and is not part of the protocol.
    ]
    reasons = [
        (str(number), f"`{name}`", str(_websocket_code(number)), _yes(reconnect), MEANINGS[number])
        for number, (name, reconnect) in kinds.CLOSE_REASONS.items()
    ]
    return join(
        INTRODUCTION,
        table(("Code", "Name", "Python class", "Temporary", "Outcome", "HTTP", "Meaning"), codes),
        APPLICATIONS,
        table(("Reason", "Name", "WebSocket code", "Reconnect", "Meaning"), reasons),
    )


def _websocket_code(reason: int) -> int:
    return 1000 if reason == kinds.NORMAL else kinds.WEBSOCKET_CLOSE_BASE + reason


def _yes(value: bool) -> str:
    return "yes" if value else "no"
