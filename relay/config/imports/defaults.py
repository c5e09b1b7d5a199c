"""Lists the limits that an imported configuration gets from relay's defaults, rather than from the original."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from relay.config import Config

CLIENT_VISIBLE: Final = {
    "limits": (
        "connections_max",
        "connections_per_address_max",
        "sessions_per_user_max",
        "subscriptions_max",
        "patterns_max",
        "channel_members_max",
        "frame_bytes_max",
        "frames_per_s_max",
        "bytes_per_s_max",
        "presence_list_max",
    ),
    "timing": ("handshake_timeout_s", "heartbeat_s"),
}
"""The settings, by section, whose defaults can reject or disconnect a client that worked with another server."""


def default_notes(converted: dict[str, Any]) -> Iterator[str]:
    """Yield a note for each such setting that an import's result leaves at its default."""
    defaults = Config()
    for section, names in CLIENT_VISIBLE.items():
        for name in names:
            value = getattr(getattr(defaults, section), name)
            if value and name not in converted.get(section, {}):
                yield f"{section}.{name}: relay's default of {value} applies"
