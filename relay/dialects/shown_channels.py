"""Lets a client name the channels that it is subscribed to, even those for which its protocol has no spelling.

``relay.wire.names`` gives every text a name of its own, so no text is left for a name such as ``user.a%2Eb`` in a
protocol whose separator is the dot. The server can subscribe a client to such a channel, and then shows it a text that
would lead to another one.
"""

from __future__ import annotations

from relay.wire import names


class ShownChannels:
    """The subscriptions of one client whose text may be ambiguous. ``separator`` is that of the client's protocol."""

    __slots__ = ("_names_by_text", "_separator")

    def __init__(self, separator: str) -> None:
        self._separator = separator
        self._names_by_text: dict[str, list[str]] = {}

    def add(self, name: str) -> None:
        """Record a subscription."""
        text = names.to_text(name, self._separator)
        if ("%" in text or "*" in text) and not names.is_pattern(name):
            subscribed = self._names_by_text.setdefault(text, [])
            if name not in subscribed:
                subscribed.append(name)

    def remove(self, name: str) -> None:
        """Forget a subscription, if it was recorded."""
        text = names.to_text(name, self._separator)
        subscribed = self._names_by_text.get(text, [])
        if name in subscribed:
            subscribed.remove(name)
            if not subscribed:
                del self._names_by_text[text]

    def resolve(self, text: str, usual_name: str) -> str:
        """Return the subscribed channel that is shown as ``text``. If there are none or several, ``usual_name``."""
        subscribed = self._names_by_text.get(text, ())
        return subscribed[0] if len(subscribed) == 1 else usual_name
