"""Decides which changes to the configuration a running node applies, and which must wait for a restart."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

import msgspec
from msgspec import inspect

from relay.config import Config, Listener
from relay.config._markers import LIVE, NEEDS_RESTART, has_marker
from relay.config.loader import schema


class ReloadPlan(NamedTuple):
    """What a reload would do.

    Attributes:
        config: The configuration to run with. Settings that need a restart have their running values.
        applied: The paths of the changed settings that take effect at once.
        pending: The paths of the changed settings that need a restart.
    """

    config: Config
    applied: list[str]
    pending: list[str]


def plan_reload(running: Config, wanted: Config, pinned: Collection[str] = ()) -> ReloadPlan:
    """Compare two configurations.

    Each listener is compared separately, and is reported under its name, such as ``listeners.web``. Any other list
    counts as one setting.

    Args:
        pinned: The paths of settings that are marked live, but that this node cannot change to the wanted value.
    """
    comparison = _Comparison(pinned)
    config = comparison.merge_section(running, wanted, prefix="", is_section_live=False)
    return ReloadPlan(config, comparison.applied, comparison.pending)


def restart_settings(section: inspect.StructType, prefix: str = "", is_section_live: bool = False) -> Iterator[str]:
    """Yield the paths of the outermost settings and sections within ``section`` that need a restart."""
    for setting in section.fields:
        path = prefix + setting.encode_name
        subsection = schema.section(setting.type)
        if not _is_live(setting, is_section_live):
            yield path
        elif subsection is not None:
            yield from restart_settings(subsection, f"{path}.", is_section_live=True)


def _is_live(setting: inspect.Field, is_section_live: bool) -> bool:
    if has_marker(setting, NEEDS_RESTART):
        return False
    return is_section_live or has_marker(setting, LIVE)


class _Comparison:
    """Collects the paths of changed settings while it merges two configurations."""

    def __init__(self, pinned: Collection[str]) -> None:
        self._pinned = pinned
        self.applied: list[str] = []
        self.pending: list[str] = []

    def merge_section[SectionT: msgspec.Struct](
        self, running: SectionT, wanted: SectionT, prefix: str, is_section_live: bool
    ) -> SectionT:
        """Return ``wanted``, except that the settings which need a restart have their values from ``running``."""
        replacements = {}
        for setting in schema.struct(type(running)).fields:
            old = getattr(running, setting.name)
            new = getattr(wanted, setting.name)
            if old == new:
                continue

            path = prefix + setting.encode_name
            is_live = _is_live(setting, is_section_live) and path not in self._pinned
            if path == "listeners":
                self._compare_listeners(old, new)
            elif isinstance(old, msgspec.Struct) and isinstance(new, msgspec.Struct):
                replacements[setting.name] = self.merge_section(old, new, f"{path}.", is_live)
            elif is_live:
                self.applied.append(path)
            else:
                self.pending.append(path)
                replacements[setting.name] = old
        return msgspec.structs.replace(wanted, **replacements) if replacements else wanted

    def _compare_listeners(self, running: tuple[Listener, ...], wanted: tuple[Listener, ...]) -> None:
        """Record the changes to listeners. None needs a restart, because a listener can be replaced."""
        old = {listener.label: listener for listener in running}
        new = {listener.label: listener for listener in wanted}
        for label in old | new:
            if label not in old:
                self.applied.append(f"listeners.{label} (added)")
            elif label not in new:
                self.applied.append(f"listeners.{label} (removed)")
            else:
                self.merge_section(old[label], new[label], f"listeners.{label}.", is_section_live=True)
