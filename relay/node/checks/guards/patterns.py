"""Finds patterns in another system's syntax, which relay reads as ordinary text."""

from __future__ import annotations

import functools
import re
from collections.abc import Iterator
from typing import Final

from msgspec import Struct

from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import ChannelRule, Config
from relay.config._http_hooks import HttpHook
from relay.config._permit_sections import DeniedChannels, SubscriberPermit
from relay.config.auth import CallOut, Jwt, Permit
from relay.config.loader.schema import Path, dotted
from relay.core.permissions import IN_ROOMS, OWN_NAME, OWN_ROOM
from relay.dialects.registry import MQTT
from relay.node.checks.common import FailsOpen
from relay.node.checks.guards.sections import walk_sections

PATTERN_SETTINGS: Final = ("pattern", "names", "delta", "procedures", "provides", "channels", "subscriptions", "users")
"""The settings that hold patterns, in addition to those of ``Permit``."""
CHANNEL_LISTS: Final = ("publish", "subscribe", "history", "user_channels", "subscriptions")

_WILDCARDS: Final = {">": "**", "#": "**", "+": "*"}
_FOREIGN_WILDCARD: Final = re.compile(r"(^|[:/])[>#+]($|[:/])|[^*]\*|\*[^*]|\*{3}")
_TRAILING_GLOB: Final = re.compile(r"[^.*/]\*+$")
_EXPRESSION: Final = re.compile(r"^[!^]|.\$$|\[\^?(\w-\w)+\]|\(.+\|.+\)|\\[.dw]|\{[^{}]+,[^{}]+\}|, |^\s|\s$")
"""Matches the marks of regular expressions, shell patterns, negations, and lists that were written as one string."""
_POSSIBLE_EXPRESSION: Final = re.compile(r"\?|\[.+\]")
"""Matches the marks that real names have too, such as ``sensor[0]``."""
_PLACEHOLDER: Final = re.compile(r"\$?\{+[^{}]*\}+|%[uc](?![0-9A-Za-z])|<\w+>|(?<=\.)[$:]user\w*")
_ONLY_OWN_CHANNELS: Final = "grants nothing, and protects no channels of other users or rooms; use a wildcard"


def pattern_findings(config: Config) -> Iterator[str]:
    """Yield a message for each pattern that does not match what it appears to."""
    separators = _channel_separators(config)
    has_wamp = _has_wamp(config)
    for path, section in walk_sections(config):
        is_permit = isinstance(section, Permit | SubscriberPermit | DeniedChannels)
        is_guard = isinstance(section, DeniedChannels) or (isinstance(section, HttpHook) and section.event != "refresh")
        for name in section.__struct_fields__:
            value = getattr(section, name)
            if not value or not (is_permit or name in PATTERN_SETTINGS):
                continue
            for setting, pattern in _patterns_in(value, (*path, name)):
                own_separators = separators if _holds_channels(section, name) else ""
                mistake = _describe_mistake(pattern, _placeholders_for(section, name), own_separators, has_wamp)
                if name == "user_channels" and (OWN_NAME in pattern or OWN_ROOM in pattern):
                    mistake = mistake or _ONLY_OWN_CHANNELS
                if mistake:
                    text = f"{dotted(setting)}: `{pattern}` {mistake}"
                    yield FailsOpen(text) if is_guard and isinstance(mistake, FailsOpen) else text


def channel_pattern_mistake(config: Config, pattern: str) -> str:
    """Return what is wrong with a pattern of channels that has no placeholders. See ``_describe_mistake``."""
    return _describe_mistake(pattern, (), _channel_separators(config), _has_wamp(config))


def _has_wamp(config: Config) -> bool:
    return any("wamp" in listener.protocols for listener in config.listeners)


def _patterns_in(value: object, path: Path) -> Iterator[tuple[Path, str]]:
    if isinstance(value, str):
        yield path, value
    elif isinstance(value, tuple):
        for index, item in enumerate(value):
            yield from _patterns_in(item, (*path, index))


def _channel_separators(config: Config) -> str:
    """Return the characters that the listeners' protocols translate to dots in the name of a channel."""
    protocols = {protocol for listener in config.listeners for protocol in listener.protocols}
    separators = "/" if MQTT in protocols else ""
    for integration in BUILTIN_INTEGRATIONS:
        if any(dialect.protocol in protocols for dialect in integration.dialects):
            separators += integration.channel_separator
    return separators


def _holds_channels(section: Struct, name: str) -> bool:
    if isinstance(section, HttpHook):
        return section.event != "call"
    return isinstance(section, ChannelRule | SubscriberPermit) or name in CHANNEL_LISTS


def _placeholders_for(section: Struct, name: str) -> tuple[str, ...]:
    """Return the placeholders that relay expands in the setting ``name`` of ``section``."""
    if isinstance(section, Permit):
        return (OWN_NAME, OWN_ROOM) if name in (*IN_ROOMS, "user_channels") else (OWN_NAME,)
    if isinstance(section, DeniedChannels | SubscriberPermit):
        return (OWN_NAME, OWN_ROOM)
    if isinstance(section, Jwt | CallOut):
        return (OWN_NAME,)
    return ()


@functools.lru_cache(maxsize=1024)  # Many users have the same permissions.
def _describe_mistake(pattern: str, placeholders: tuple[str, ...], separators: str, has_wamp: bool) -> str:
    """Return what is wrong with ``pattern`` and the remedy, or "" if it appears to be right.

    The result is a ``FailsOpen`` if the mistake is certain, and a plain string if clients may really use such a name.
    """
    literal = "is taken literally, because the only wildcards are `*` and `**` as whole segments between dots"
    expression = f"{literal}; use those, or list each name as an item of its own"
    if _EXPRESSION.search(pattern):
        return FailsOpen(expression)

    for placeholder in _PLACEHOLDER.findall(pattern):
        if placeholder not in placeholders:
            alternatives = " or ".join(f"`{text}`" for text in (*placeholders, "*"))
            return FailsOpen(f"has `{placeholder}`, which is not a placeholder in this setting; use {alternatives}")

    suggestion = _translate_pattern(pattern)
    if suggestion:
        return FailsOpen(f"{literal}; did you mean `{suggestion}`?")

    if _POSSIBLE_EXPRESSION.search(pattern):
        return expression

    for separator in separators:
        if separator in pattern:
            return (
                f"does not match the channel of clients that write `{separator}` between segments, because relay's "
                f"names have dots there; did you mean `{pattern.replace(separator, '.')}`?"
            )

    # An empty segment is a wildcard in WAMP, but an ordinary part of an MQTT topic.
    has_mqtt = "/" in separators
    segments = pattern.split(".")
    if pattern.endswith("."):
        text = f"is not a prefix, and matches only a name that ends with a dot; did you mean `{pattern}**`?"
    elif len(segments) > 1 and "" in segments and (not has_mqtt or (has_wamp and ".." in pattern)):
        wildcard = ".".join(segment or "*" for segment in segments)
        text = f"{literal}; did you mean `{wildcard}`?"
    else:
        return ""
    return text if has_mqtt else FailsOpen(text)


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
