"""Operations on webhooks. What is known of them comes from the part of the node that calls them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol
from urllib.parse import urlsplit

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import webhooks as table
from relay.admin.schema.webhooks import ListWebhooks, OneWebhook, WebhookAsked, WebhookShown, WebhooksShown
from relay.errors import NotFound


class WebhookBackend(Protocol):
    """Who calls the webhooks."""

    def shown(self) -> Sequence[WebhookShown]:
        """All of them, as they are now."""

    def hurry(self, realm: str, name: str) -> None:
        """Send now what waits for one."""


class WebhookOperations:
    """Takes the operations whose names begin with ``webhook.``."""

    def __init__(self, desk: AdminDispatcher, calls: WebhookBackend) -> None:
        self._calls = calls
        desk.take(table.LIST_WEBHOOKS, self._list)
        desk.take(table.RETRY_WEBHOOK, self._retry)

    def _list(self, wanted: ListWebhooks, caller: Caller) -> WebhooksShown:
        return WebhooksShown(webhooks=tuple(self._seen(caller)))

    def _retry(self, wanted: OneWebhook, caller: Caller) -> WebhookAsked:
        found = [each for each in self._seen(caller) if each.webhook == wanted.webhook]
        if not found:
            raise NotFound(f"there is no webhook {wanted.webhook!r} in the configuration (webhooks)")
        for each in found:
            self._calls.hurry(each.realm, each.webhook)
        return WebhookAsked(waiting=sum(each.waiting for each in found))

    def _seen(self, caller: Caller) -> list[WebhookShown]:
        return [each for each in self._calls.shown() if caller.realm in ("", each.realm)]


def without_secrets(url: str) -> str:
    """A URL without what lets somebody in: user, password, query."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
