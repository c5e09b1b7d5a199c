"""Annotations that declare how a setting reloads, and whether it is advanced, a path or the address of a server.

    limits: Annotated[Limits, LIVE] = Limits()
    ca: Annotated[str, Meta(description="…"), INPUT_PATH] = ""

A setting needs a restart unless it, or a section around it, is marked ``LIVE``. The innermost marker decides. A list
reloads as a whole, so reload markers inside its entries have no effect.
"""

from typing import Final

from msgspec import Meta, inspect

LIVE: Final = Meta(extra={"reload": "live"})
"""A reload applies the setting."""
NEEDS_RESTART: Final = Meta(extra={"reload": "restart"})
"""The setting is an exception within a ``LIVE`` section."""

ADVANCED: Final = Meta(extra={"advanced": True})
"""Only an expert would change the setting, so the reference lists it apart."""

INPUT_PATH: Final = Meta(extra={"path": "input"})
"""The path of something that relay reads. It may be relative to the configuration file."""
OUTPUT_PATH: Final = Meta(extra={"path": "output"})
"""The path of something that relay creates."""


def private_entries(*patterns: str) -> Meta:
    """Mark a directory of which only the entries that match these glob patterns are private.

    A node never serves what a path setting names, unless it has this marker, ``NOT_PRIVATE`` or ``PUBLISHED``.
    """
    return Meta(extra={"private": patterns})


NOT_PRIVATE: Final = private_entries()
"""The path of something that may also be published, such as a certificate."""
PUBLISHED: Final = Meta(extra={"private": (), "published": True})
"""The path of a directory from which clients can download files."""

DIALED: Final = Meta(extra={"address": "dialed"})
"""The address of a server to which relay connects, or a list of them. ``test_dialed_settings`` tries each such setting.

If its type is ``Text | SecretRef``, it can be read from a file or a variable like a secret, but is displayed with only
its credentials masked.
"""
DIALED_SECRET: Final = Meta(extra={"address": "secret"})
"""Like ``DIALED``, for a ``Secret`` that is masked as a whole, because relay does not parse it."""


def has_marker(setting: inspect.Field, marker: Meta) -> bool:
    """Return whether ``setting`` is annotated with ``marker``."""
    assert marker.extra is not None
    if not isinstance(setting.type, inspect.Metadata) or setting.type.extra is None:
        return False
    return marker.extra.items() <= setting.type.extra.items()


def private_names(setting: inspect.Field) -> tuple[str, ...] | None:
    """Return the patterns that ``private_entries`` was given for a path setting, or None if all of it is private."""
    extra = setting.type.extra if isinstance(setting.type, inspect.Metadata) else None
    patterns: tuple[str, ...] | None = (extra or {}).get("private")
    return patterns
