"""Checks the ``channels`` section."""

from __future__ import annotations

from collections.abc import Iterator

from relay.config import Config
from relay.errors import BadName
from relay.wire.names import check_pattern


def check_channels(config: Config) -> Iterator[str]:
    """Check the pattern of each channel rule."""
    for index, rule in enumerate(config.channels):
        try:
            check_pattern(rule.pattern)
        except BadName as error:
            yield f"channels[{index}].pattern: {error}"
