"""Helpers that several configuration checks share."""

from __future__ import annotations

import re
from collections.abc import Callable, Hashable, Iterator, Sequence
from typing import Final

from relay.config import Listener
from relay.errors import ConfigError
from relay.wire.server_urls import parse_http_url

NAMED_MAX: Final = 3
"""The most entries that one message names. A file may have thousands of users."""

_HTTP_URL: Final = re.compile(r"https?://[A-Za-z0-9._:\[\]-]+([/?][!-~]*)?")


class MissingResource(str):
    """A problem that lies with this machine and not with the settings, such as a missing file or package."""

    __slots__ = ()


class FailsOpen(str):
    """A finding about a guard that certainly admits what it is meant to refuse. It is an error, not a warning."""

    __slots__ = ()


def check_http_url(path: str, url: object) -> Iterator[str]:
    """Yield a message if the setting at ``path`` is not an HTTP URL. It never quotes what may be a password."""
    text = str(url)
    if "@" not in text:
        if not _HTTP_URL.fullmatch(text):
            yield f"{path}: expected an http:// or https:// URL, got {text!r}"
        return

    try:
        if not _HTTP_URL.fullmatch(parse_http_url(text).without_credentials):
            yield f"{path}: the URL contains characters that must be percent-encoded"
    except ValueError as error:
        yield f"{path}: {error}"


def name_settings(settings: list[str]) -> str:
    """List the first few ``settings``, and count the rest."""
    named = ", ".join(settings[:NAMED_MAX])
    if len(settings) > NAMED_MAX:
        named += f" and {len(settings) - NAMED_MAX} more"
    return named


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
        message = f"{path}: {error}" if path else str(error)
        yield MissingResource(message) if _is_caused_by_machine(error) else message


def _is_caused_by_machine(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, OSError | ImportError):
        error = error.__context__
    return error is not None
