"""Recognizes Centrifugo PRO's ``server_tags_filter`` in tokens and in the responses of proxies.

It limits which of a channel's publications a subscriber may see. relay cannot enforce that, so it refuses whatever has
such a filter, which would otherwise open the whole channel.
"""

from __future__ import annotations

from typing import Final

FILTER_FIELD: Final = "server_tags_filter"
FILTER_UNSUPPORTED: Final = f"{FILTER_FIELD} is not supported; publish restricted messages on channels of their own"


def filters_a_subscription(subs: object) -> bool:
    """Return whether ``subs``, which maps channels to their options, has a filter for any channel."""
    if not isinstance(subs, dict):
        return False
    return any(isinstance(options, dict) and options.get(FILTER_FIELD) for options in subs.values())
