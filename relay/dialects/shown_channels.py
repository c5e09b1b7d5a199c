"""Lets a client name the channels that it is subscribed to, even those for which its protocol has no spelling.

``relay.wire.names`` gives every text a name of its own, so no text is left for a name such as ``user.a%2Eb`` in a
protocol whose separator is the dot. The server can subscribe a client to such a channel, and then shows it a text that
would lead to another one.
"""

from __future__ import annotations

from typing import Final

from relay.util.bounded_table import BoundedTable
from relay.wire import names

RECENT_MAX: Final = 100


class ShownChannels:
    """The subscriptions of one client whose text may be ambiguous. ``separator`` is that of the client's protocol."""

    __slots__ = ("_names_by_text", "_recent", "_separator")

    def __init__(self, separator: str) -> None:
        self._separator = separator
        self._names_by_text: dict[str, list[str]] = {}
        self._recent: BoundedTable[str, str] | None = None

    def add(self, name: str) -> None:
        """Record a subscription."""
        text = names.to_text(name, self._separator)
        if ("%" in text or "*" in text) and not names.is_pattern(name):
            subscribed = self._names_by_text.setdefault(text, [])
            if name not in subscribed:
                subscribed.append(name)

    def note_event(self, name: str) -> None:
        """Record the channel of an event, which the client may have received through a pattern."""
        if self._recent is None:
            self._recent = BoundedTable(RECENT_MAX)
        self._recent.put_newest(names.to_text(name, self._separator), name)

    def remove(self, name: str) -> None:
        """Forget a subscription, if it was recorded."""
        text = names.to_text(name, self._separator)
        subscribed = self._names_by_text.get(text, [])
        if name in subscribed:
            subscribed.remove(name)
            if not subscribed:
                del self._names_by_text[text]

    def resolve(self, text: str, usual_name: str) -> str:
        """Return the subscribed channel that is shown as ``text``, or else that of the latest such event.

        If there is neither, or the client is subscribed to several, return ``usual_name``.
        """
        subscribed = self._names_by_text.get(text, ())
        if not subscribed and self._recent is not None:
            return self._recent.get(text, usual_name)
        return subscribed[0] if len(subscribed) == 1 else usual_name
