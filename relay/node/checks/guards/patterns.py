"""Warns about patterns that use another system's wildcards, which relay reads as ordinary text."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final

import msgspec

from relay.config._permit_sections import DeniedChannels, SubscriberPermit
from relay.config.auth import Permit
from relay.config.loader.schema import Path, dotted

PATTERN_SETTINGS: Final = ("pattern", "names", "delta", "procedures")
"""The settings that hold patterns, in addition to those of ``Permit``."""
_WILDCARDS: Final = {">": "**", "#": "**", "+": "*"}
_FOREIGN_WILDCARD: Final = re.compile(r"(^|[:/])[>#+]($|[:/])|[^*]\*|\*[^*]")
_TRAILING_GLOB: Final = re.compile(r"[^.*/]\*+$")


def foreign_wildcards(value: object, path: Path = (), is_pattern: bool = False) -> Iterator[str]:
    """Yield a warning for each pattern in ``value`` that uses another system's wildcards.

    ``value`` is either the whole configuration or the part of it at ``path``.
    """
    if isinstance(value, msgspec.Struct):
        for name in value.__struct_fields__:
            holds_patterns = isinstance(value, Permit | SubscriberPermit | DeniedChannels) or name in PATTERN_SETTINGS
            yield from foreign_wildcards(getattr(value, name), (*path, name), holds_patterns)
    elif isinstance(value, tuple):
        for index, item in enumerate(value):
            yield from foreign_wildcards(item, (*path, index), is_pattern)
    elif is_pattern and isinstance(value, str):
        suggestion = _translate_pattern(value)
        if not suggestion:
            return
        yield (
            f"{dotted(path)}: `{value}` is taken literally, because the only wildcards are `*` and `**` as whole "
            f"segments between dots; did you mean `{suggestion}`?"
        )


def _translate_pattern(pattern: str) -> str:
    """Translate a NATS, AMQP, MQTT or shell pattern to relay's syntax. Return "" if it has no such wildcards."""
    if not any(_FOREIGN_WILDCARD.search(segment) for segment in pattern.split(".")):
        return ""

    segments = [_WILDCARDS.get(segment, segment) for segment in re.split("[.:/]", pattern)]
    if _TRAILING_GLOB.search(pattern):  # it matches everything that follows
        stem = segments.pop().rstrip("*")
        if stem:
            segments.append(stem)
        segments.append("**")

    translated = ["*" if "*" in segment else segment for segment in segments]
    if segments[-1] == "**":  # allowed only at the end
        translated[-1] = "**"
    return ".".join(translated)
