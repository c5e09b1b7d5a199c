"""The arguments that programs may still pass as True, although what they asked for is always done."""

from __future__ import annotations

from typing import Final

from relay.errors import ConfigError

_UPGRADE_STEPS: Final = {
    "validate_results": (
        "results are always filtered by the handler's return annotation. Remove the argument, and declare each field "
        "that you want to send"
    ),
    "strict_access": (
        "access is always strict. Remove the option, return True from the accept callback of on_direct, and leave out "
        "an empty `to` or `allow`"
    ),
    "strict_waits": "waits always end on time. Remove the option, and pass a longer wait_s or retry_for_s",
}


def check_retired_argument(name: str, value: object) -> None:
    """Raise ``ConfigError`` with the upgrade step unless ``value`` is true."""
    if not value:
        raise ConfigError(f"{name}={value!r} is not supported: {_UPGRADE_STEPS[name]}")
