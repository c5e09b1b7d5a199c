"""Describes the default limits of durable histories, which delete messages that a site may expect to keep."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import ChannelHistory, Config
from relay.config.loader.load import value_at
from relay.config.loader.parsers import Tree


def default_limit_notes(config: Config, written: Tree) -> Iterator[str]:
    """Yield a sentence for each rule whose history survives a restart, and that leaves a limit to its default.

    Args:
        written: The settings from which ``config`` was read, without any defaults.
    """
    for index, rule in enumerate(config.channels):
        if rule.history is None or rule.history.kind == "memory":
            continue
        limits = [
            f"{amount} ({name})"
            for name, amount in _describe_limits(rule.history).items()
            if value_at(written, ("channels", index, "history", name)) is None
        ]
        if limits:
            yield f"by default, the history of {rule.pattern} keeps at most {', '.join(limits)}; 0 lifts a limit"


def _describe_limits(history: ChannelHistory) -> dict[str, str]:
    return {
        "messages_max": f"{history.messages_max:,} messages",
        "bytes_max": f"{history.bytes_max / 2**20:g} MiB",
        "age_s_max": f"{history.age_s_max / 3600:g} hours",
    }
