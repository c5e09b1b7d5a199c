"""Finds settings that are invalid or do not have the expected effect on Centrifuge clients."""

from __future__ import annotations

import re
from collections.abc import Iterator

from relay.config import Config, Listener
from relay.core.authorization import explicit_patterns
from relay.core.hub import PRIVATE
from relay.core.permissions import Permissions


def private_channel_warnings(config: Config) -> Iterator[str]:
    """Warn about permissions that allow subscribing to Centrifuge's private (``$``) channels.

    The permission is not enough, because those channels also require a subscription token.
    """
    auth = config.auth
    permits = [(f"auth.jwt {issuer.name!r}", issuer.permissions) for issuer in auth.jwt]
    permits += [(f"auth.http {webhook.name!r}", webhook.permissions) for webhook in auth.http]
    for setting, permit in (*permits, ("auth.anonymous", auth.anonymous.permit)):
        private_patterns = explicit_patterns(Permissions(permit), "subscribe", PRIVATE)
        if private_patterns:
            yield (
                f"{setting} allows subscribing to {private_patterns[0]}, but a Centrifuge client also needs a "
                "subscription token for a channel that starts with $. Issue such tokens, or rename the channels. See "
                "docs/reference/permissions.md"
            )


def check_namespaces(listener: Listener, path: str) -> Iterator[str]:
    """Report each ``channel_regex`` that is not a valid regular expression."""
    for index, namespace in enumerate(listener.centrifuge.namespaces):
        try:
            re.compile(namespace.channel_regex, re.ASCII)
        except (re.error, ValueError) as error:
            yield f"{path}.centrifuge.namespaces[{index}].channel_regex: {error}"


def restriction_warnings(listener: Listener, path: str) -> Iterator[str]:
    """Warn about restrictions in the ``centrifuge`` section that do not apply to the listener's clients."""
    settings = listener.centrifuge
    if "centrifuge" not in listener.protocols:
        if settings.namespaces or settings.user_channels:
            yield f"{path}.centrifuge: restricts only Centrifuge clients; add centrifuge to the protocols, or remove it"
        return

    other_protocols = set(listener.protocols) - {"centrifuge", "http", "websocket"}
    serves_events = "http" in listener.protocols and listener.http.events
    if settings.user_channels and (other_protocols or serves_events or listener.websocket.native):
        yield (
            f"{path}.centrifuge.user_channels: clients can avoid it by using another of the listener's protocols; "
            "replace it with `user_channels` in the permissions"
        )
