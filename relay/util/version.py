"""Which relay this is."""

from __future__ import annotations

from importlib.metadata import PackageNotFoundError, version


def release() -> str:
    """The version of relay that is installed; '0' for a checkout that is not."""
    try:
        return version("relay-messaging")
    except PackageNotFoundError:
        return "0"
