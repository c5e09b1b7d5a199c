"""Prepares the error that a handler raised for its caller. Clients and plugins follow the same rules."""

from __future__ import annotations

import msgspec

from relay.errors import APPLICATION_CODE_MIN, RelayError, number_of
from relay.wire import kinds
from relay.wire.bodies import encode_json
from relay.wire.message import Fields
from relay.wire.typed.pydantic_dataclasses import mask_dataclasses

_CODE_MAX = 2**64 - 1
_ENCODING_ERRORS = (TypeError, ValueError, OverflowError, RecursionError, msgspec.EncodeError)


def for_caller(error: RelayError, procedure: str) -> RelayError:
    """Return ``error``, or a copy with the outcome ``unknown`` if its outcome is not that of the handled call.

    An error that relay created describes one step of the handler, such as a nested call. The handler may have done
    other work before that step. relay's built-in procedures choose their outcomes themselves.
    """
    if error.outcome == "unknown" or error._describes_handled_call or procedure.startswith("$"):
        return error

    # The original may be shared, and copy.copy() cannot call the constructors of all subclasses.
    copied = type(error).__new__(type(error), *error.args)
    vars(copied).update(vars(error))
    copied.outcome = "unknown"
    return copied


def keep_outcome(error: RelayError) -> None:
    """Exempt ``error`` from ``for_caller``, because it rejects a call before the handler has started."""
    error._describes_handled_call = True


def error_fields(error: RelayError) -> Fields:
    """Return the fields of an error frame. A code or outcome that cannot be sent is replaced by the default."""
    code = number_of(error)
    if not isinstance(code, int) or not 0 <= code <= _CODE_MAX:
        code = APPLICATION_CODE_MIN
    fields: Fields = {kinds.ERROR_CODE: int(code)}
    if error.temporary:
        fields[kinds.TEMPORARY] = True
    fields[kinds.OUTCOME] = "not_done" if error.outcome == "not_done" else "unknown"
    return fields


def encode_error(error: RelayError) -> tuple[bytes, int]:
    """Return the body and codec of an error frame. Data that JSON cannot hold is replaced by an explanation."""
    text = str(error).encode(errors="replace")
    data = getattr(error, "data", None)
    if data is None:
        return text, kinds.TEXT
    try:
        return encode_json({"message": text.decode(), "data": mask_dataclasses(data)}), kinds.JSON
    except _ENCODING_ERRORS as cause:
        return text + f" (the error's data is not valid JSON: {cause})".encode(errors="replace"), kinds.TEXT


def has_invalid_data(error: RelayError) -> bool:
    """Return whether ``encode_error`` has to omit the error's data, which is a bug in the handler."""
    if getattr(error, "data", None) is None:
        return False
    _, codec = encode_error(error)
    return codec != kinds.JSON
