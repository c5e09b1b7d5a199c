"""Converts between relay errors and WAMP errors, which consist of a URI, args and kwargs.

Inside relay, a callee's error has the ``{"message", "data"}`` format that clients of other protocols understand. Its
``data`` is ``{"error": URI, "args": […], "kwargs": {…}}``.
"""

from __future__ import annotations

import re
from typing import Final

import msgspec
from msgspec import Raw

from relay import errors
from relay.dialects.payloads import require_json
from relay.dialects.wamp.payload import NOTHING, Parts, to_json_value
from relay.dialects.wamp.uris import is_uri
from relay.wire import error_cases, kinds
from relay.wire.message import Message

ERROR: Final = "wamp.error."
CANCELED: Final = f"{ERROR}canceled"
INVALID_URI: Final = f"{ERROR}invalid_uri"
NO_AVAILABLE_CALLEE: Final = f"{ERROR}no_available_callee"
NO_SUCH_REALM: Final = f"{ERROR}no_such_realm"
NO_SUCH_ROLE: Final = f"{ERROR}no_such_role"
NO_SUCH_REGISTRATION: Final = f"{ERROR}no_such_registration"
NO_SUCH_SUBSCRIPTION: Final = f"{ERROR}no_such_subscription"
NO_AUTH_METHOD: Final = f"{ERROR}no_auth_method"
HISTORY_UNAVAILABLE: Final = f"{ERROR}history_unavailable"
OTHER_POLICY: Final = f"{ERROR}procedure_exists_with_different_invocation_policy"
ALL_BUSY: Final = "crossbar.error.max_concurrency_reached"
PAYLOAD_SIZE_EXCEEDED: Final = f"{ERROR}payload_size_exceeded"
TESTAMENT_ERROR: Final = f"{ERROR}testament_error"
PROTOCOL_VIOLATION: Final = f"{ERROR}protocol_violation"
UNAVAILABLE: Final = f"{ERROR}unavailable"
AUTHENTICATION_FAILED: Final = f"{ERROR}authentication_failed"
NOT_AUTHORIZED: Final = f"{ERROR}not_authorized"

URIS: Final[dict[int, str]] = {
    errors.Unsupported.code: f"{ERROR}feature_not_supported",
    errors.BadName.code: INVALID_URI,
    errors.BadBody.code: f"{ERROR}invalid_argument",
    errors.Denied.code: NOT_AUTHORIZED,
    errors.Refused.code: NOT_AUTHORIZED,
    errors.NoProvider.code: f"{ERROR}no_such_procedure",
    errors.ProviderLost.code: CANCELED,
    errors.DeadlineExceeded.code: f"{ERROR}timeout",
    errors.Cancelled.code: CANCELED,
    errors.Conflict.code: f"{ERROR}procedure_already_exists",
    errors.APPLICATION_CODE_MIN: f"{ERROR}runtime_error",
}
"""The relay errors that have a standard WAMP URI."""

ESCAPING_HINT: Final = (
    "; this listener turns each % of a URI into %25, so to use a name with %2E, set its wamp.uris to verbatim"
)
_ESCAPE: Final = re.compile("%2[5AE]")
_URI_BY_CASE: Final = {
    error_cases.CASE_NUMBERS[error_cases.PolicyConflict]: OTHER_POLICY,
    error_cases.CASE_NUMBERS[error_cases.AllProvidersBusy]: ALL_BUSY,
    error_cases.CASE_NUMBERS[error_cases.AllProvidersDeclined]: NO_AVAILABLE_CALLEE,
}


class LoginRefused(errors.Unauthenticated):
    """A login has failed for a reason for which Crossbar.io sends the URI ``reason`` in its ABORT."""

    def __init__(self, message: str, reason: str) -> None:
        super().__init__(message)
        self.reason = reason


def uri_for(code: int) -> str:
    """Return the error URI for a relay error code."""
    error_class = errors.BY_CODE.get(code)
    return URIS.get(code) or f"relay.error.{code if error_class is None else error_class.label}"


def reason(message: Message, description: str) -> str:
    """Return the reason URI for a subscription or registration that the core revoked."""
    return split(message.body.decode("utf-8", "replace"), f"wamp.{description}.revoked")[0]


def split(text: str, default: str) -> tuple[str, str]:
    """Split a reason of the form ``URI: message`` into its two parts.

    Clients require a URI, so ``default`` is used if the reason has none.
    """
    uri, _, message = text.partition(": ")
    return (uri, message) if "." in uri and is_uri(uri) else (default, text)


class ErrorData(msgspec.Struct, omit_defaults=True):
    """The ``data`` of a callee's error."""

    error: str
    args: Raw = Raw(b"[]")
    kwargs: Raw = Raw(b"{}")


class ErrorBody(msgspec.Struct):
    """The body of an error. ``data`` is an ``ErrorData``, or any value from a non-WAMP provider."""

    message: str = ""
    data: Raw = Raw(b"null")


_decode_body: Final = msgspec.json.Decoder(ErrorBody).decode
_decode_data: Final = msgspec.json.Decoder(ErrorData).decode


def pack(uri: str, parts: Parts) -> tuple[bytes, int]:
    """Convert a callee's error to a body and codec."""
    args, kwargs = parts
    text = uri
    # Only the first value is decoded, because the others may be numbers that are out of range.
    values = msgspec.json.decode(args, type=list[Raw]) if args[:1] == b"[" else []
    if values and bytes(values[0])[:1] == b'"':
        text = msgspec.json.decode(values[0], type=str)
    detail = ErrorData(uri, Raw(args or b"[]"), Raw(kwargs or b"{}"))
    return msgspec.json.encode(ErrorBody(text, Raw(msgspec.json.encode(detail)))), kinds.JSON


def unpack(message: Message, escapes_uris: bool = False) -> tuple[str, Parts]:
    """Return the URI of an error message, and its args and kwargs as JSON.

    Args:
        escapes_uris: Whether the client's listener escapes URIs, which may then be the cause of the error.
    """
    code = message.get(kinds.ERROR_CODE, errors.InternalError.code)
    text = message.body.decode("utf-8", "replace")
    data = b""
    if message.codec == kinds.JSON:
        try:
            body = _decode_body(require_json(message.body))
        except msgspec.DecodeError, errors.BadBody:
            pass  # Fall back to the body as plain text.
        else:
            text = body.message
            data = bytes(body.data)
            try:
                detail = _decode_data(data)
            except msgspec.DecodeError:
                pass  # The data is in the application's own format.
            else:
                args = bytes(detail.args)
                kwargs = bytes(detail.kwargs)
                return detail.error, (b"" if args in NOTHING else args, b"" if kwargs in NOTHING else kwargs)

    uri = _URI_BY_CASE.get(message.get(kinds.ERROR_CASE)) or uri_for(code)
    if escapes_uris and code in (errors.Denied.code, errors.NoProvider.code) and _ESCAPE.search(text):
        text += ESCAPING_HINT

    args = msgspec.json.encode([to_json_value(text)])
    kwargs = b"" if data in (b"", b"null") else b'{"data":%b}' % data
    return uri, (args, kwargs)
