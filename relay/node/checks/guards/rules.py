"""Finds hooks, rules, quotas and exceptions that never apply."""

from __future__ import annotations

import difflib
from collections import defaultdict
from collections.abc import Container, Iterable, Iterator
from itertools import chain, takewhile
from typing import Final, NamedTuple

from relay.config import ChannelRule, Config, PushRule, QueueRule
from relay.config.auth import Permit
from relay.config.loader.schema import dotted
from relay.config.loader.suggestions import TYPO_SIMILARITY_MIN
from relay.core.auth.grant import pattern_lists
from relay.core.hub import PRIVATE
from relay.core.permissions import OWN_NAME, OWN_ROOM, intersect
from relay.node.checks.common import FailsOpen
from relay.node.checks.guards.sections import walk_sections
from relay.wire.names import is_pattern

CHANNEL_GRANTS: Final = ("publish", "subscribe", "history", "presence", "user_channels", "as_subscriber.publish")
"""The permission lists from which ``deny`` can exclude channels."""


class _Entry(NamedTuple):
    """An entry of a list in which the first match applies. Only entries with the same ``scope`` compete."""

    setting: str
    patterns: tuple[str, ...]
    scope: object = None


def rule_findings(config: Config) -> Iterator[str]:
    """Yield a message for each hook, rule, quota or exception that never applies."""
    yield from _hook_findings(config)
    yield from _channel_rule_warnings(config)
    rule_lists: dict[str, tuple[QueueRule | PushRule, ...]] = {"queues": config.queues, "pushes": config.pushes}
    for name, rules in rule_lists.items():
        yield from _describe_shadowed(_Entry(f"{name}[{index}]", (rule.pattern,)) for index, rule in enumerate(rules))
    if config.tunnels is not None:
        yield from _describe_shadowed(
            _Entry(f"tunnels.quotas[{index}]", quota.users, quota.realm)
            for index, quota in enumerate(config.tunnels.quotas)
        )
    for path, section in walk_sections(config):
        if isinstance(section, Permit) and section.deny:
            yield from _deny_warnings(section, dotted(path))


def _hook_findings(config: Config) -> Iterator[str]:
    entries = []
    for index, hook in enumerate(config.http_hooks):
        setting = f"http_hooks[{index}]"
        entries.append(_Entry(setting, hook.names, hook.event))
        if hook.event == "refresh" and hook.names != ("**",):
            yield f"{setting}.names: has no effect, because a refresh hook applies to whole sessions; remove it"
        for pattern in hook.names:
            if pattern.startswith("$"):
                yield FailsOpen(
                    f"{setting}.names: the hook is never asked about `{pattern}`, because such names belong to the "
                    f"server. Restrict them with permissions, or write `{PRIVATE}{pattern[1:]}` for a private channel"
                )
    yield from map(FailsOpen, _describe_shadowed(entries))


def _channel_rule_warnings(config: Config) -> Iterator[str]:
    entries = []
    subscribing_only = set()
    for index, rule in enumerate(config.channels):
        setting = f"channels[{index}]"
        # A rule for private channels takes precedence over the others, wherever it is.
        entries.append(_Entry(setting, (rule.pattern,), rule.pattern.startswith(PRIVATE)))
        if rule.subscribe_for and rule == ChannelRule(pattern=rule.pattern, subscribe_for=rule.subscribe_for):
            subscribing_only.add(setting)  # This option applies even if an earlier rule matches.
        for user in filter(is_pattern, rule.subscribe_for):
            yield (
                f"{setting}.subscribe_for: `{user}` is taken as one user's name; list each user, or set "
                "`subscriptions` in the auth section"
            )
    yield from _describe_shadowed(entries, exempt=subscribing_only)


def _describe_shadowed(entries: Iterable[_Entry], exempt: Container[str] = ()) -> Iterator[str]:
    """Describe each pattern that an earlier entry covers completely, except in the settings in ``exempt``."""
    # Indexed by the segments before the first wildcard, to avoid comparing all pairs of many rules.
    earlier: defaultdict[tuple[object, tuple[str, ...]], list[tuple[str, str]]] = defaultdict(list)
    for entry in entries:
        for pattern in entry.patterns:
            literal = _literal_segments(pattern)
            heads = (literal[:length] for length in range(len(literal) + 1))
            candidates = chain.from_iterable(earlier[entry.scope, head] for head in heads)
            winner = next((setting for setting, other in candidates if intersect(other, pattern) == pattern), None)
            if winner is not None and entry.setting not in exempt:
                yield (
                    f"{entry.setting} never applies to `{pattern}`, because {winner} matches first; move it before "
                    "that entry, or merge the two"
                )
        for pattern in entry.patterns:
            earlier[entry.scope, _literal_segments(pattern)].append((entry.setting, pattern))


def _literal_segments(pattern: str) -> tuple[str, ...]:
    return tuple(takewhile(lambda segment: segment not in ("*", "**"), pattern.split(".")))


def _deny_warnings(permit: Permit, setting: str) -> Iterator[str]:
    """Warn about exceptions that overlap nothing that the permit allows, or that narrowly miss their own list."""
    lists = dict(pattern_lists(permit))
    denied = {name: lists[name] for name in ("deny.publish", "deny.subscribe")}
    allowed = [_widen_placeholders(pattern) for name in CHANNEL_GRANTS for pattern in lists.get(name, ())]
    for name, patterns in denied.items():
        own_list = [_widen_placeholders(pattern) for pattern in lists.get(name.removeprefix("deny."), ())]
        for pattern in patterns:
            if f"{pattern}.**" in patterns:
                continue  # The two are the translation of MQTT's `a/#`, which also matches `a`.
            if allowed and not _overlaps_any(pattern, allowed):
                yield (
                    f"{setting}.{name}: `{pattern}` matches none of the channels that these permissions allow, so it "
                    "excludes nothing; correct or remove it"
                )
            elif corrected := _correct_exception(pattern, own_list, allowed):
                yield (
                    f"{setting}.{name}: `{pattern}` matches none of the channels in `{name.removeprefix('deny.')}`; "
                    f"did you mean `{corrected}`?"
                )


def _correct_exception(pattern: str, own_list: list[str], allowed: list[str]) -> str:
    """Respell one segment of an exception so that it overlaps ``own_list``. Return "" if it appears to be right."""
    # An exception may be meant for another list, but a pattern such as `**` there is no evidence of that.
    specific = [other for other in allowed if _literal_segments(other)]
    if _overlaps_any(pattern, own_list + specific):
        return ""

    segments = pattern.split(".")
    for other in own_list:
        for index, (written, expected) in enumerate(zip(segments, other.split("."), strict=False)):
            corrected = ".".join([*segments[:index], expected, *segments[index + 1 :]])
            similarity = difflib.SequenceMatcher(a=written.lower(), b=expected.lower()).ratio()
            if similarity >= TYPO_SIMILARITY_MIN and _overlaps_any(corrected, [other]):
                return corrected
    return ""


def _overlaps_any(pattern: str, others: list[str]) -> bool:
    return any(intersect(_widen_placeholders(pattern), other) for other in others)


def _widen_placeholders(pattern: str) -> str:
    """Return a pattern for every name that ``pattern`` could match once its placeholders are expanded."""
    segments: list[str] = []
    for segment in pattern.split("."):
        if OWN_ROOM in segment:
            return ".".join([*segments, "**"])  # A room's name may have several segments.
        segments.append("*" if OWN_NAME in segment else segment)
    return ".".join(segments)
