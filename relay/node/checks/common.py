"""Helpers that several configuration checks share."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Final

from relay.config import Listener
from relay.errors import ConfigError

HTTP_URL: Final = re.compile(r"https?://[A-Za-z0-9._:\[\]-]+([/?][!-~]*)?")


def describe_bad_url(url: str) -> str:
    """Return the error message for an invalid URL.

    The message is logged, so it does not quote the URL if the URL may contain a password.
    """
    if "@" in url:
        return "expected an http:// or https:// URL without user and password"
    return f"expected an http:// or https:// URL, got {url!r}"


def has_duplicates(values: Sequence[Hashable]) -> bool:
    """Return whether any value occurs more than once."""
    return len(set(values)) < len(values)


def check_section_is_used(listener: Listener, path: str, protocol: str) -> Iterator[str]:
    """Yield a message if the listener has settings for ``protocol`` but does not enable it."""
    section = protocol.replace("-", "_")
    defaults = Listener(address=listener.address)
    if protocol not in listener.protocols and getattr(listener, section) != getattr(defaults, section):
        yield f"{path}.{section}: has no effect without {protocol} in {path}.protocols"


def errors_from(path: str, make: Callable[..., object], *arguments: object) -> Iterator[str]:
    """Call ``make(*arguments)``, and yield the message of any ``ConfigError``, prefixed with the setting's ``path``."""
    try:
        make(*arguments)
    except ConfigError as error:
        yield f"{path}: {error}" if path else str(error)
