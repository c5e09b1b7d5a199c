"""Admin operations that show the delivery state of webhooks and retry them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol
from urllib.parse import urlsplit

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import webhooks as table
from relay.admin.schema.webhooks import ListWebhooks, OneWebhook, WebhookAsked, WebhookShown, WebhooksShown
from relay.errors import NotFound


class WebhookBackend(Protocol):
    """The interface through which the admin operations use the webhook delivery service."""

    def describe_webhooks(self) -> Sequence[WebhookShown]:
        """Return the current state of every webhook."""

    def retry_now(self, realm: str, name: str) -> None:
        """Send a webhook's pending events now, without waiting for the next retry."""


class WebhookOperations:
    """Handles the ``webhook.*`` operations."""

    def __init__(self, dispatcher: AdminDispatcher, calls: WebhookBackend) -> None:
        self._calls = calls
        dispatcher.register(table.LIST_WEBHOOKS, self._list)
        dispatcher.register(table.RETRY_WEBHOOK, self._retry)

    def _list(self, request: ListWebhooks, caller: Caller) -> WebhooksShown:
        return WebhooksShown(webhooks=tuple(self._visible_webhooks(caller)))

    def _retry(self, request: OneWebhook, caller: Caller) -> WebhookAsked:
        found = [each for each in self._visible_webhooks(caller) if each.webhook == request.webhook]
        if not found:
            raise NotFound(f"there is no webhook {request.webhook!r} in the configuration (webhooks)")
        for each in found:
            self._calls.retry_now(each.realm, each.webhook)
        return WebhookAsked(waiting=sum(each.waiting for each in found))

    def _visible_webhooks(self, caller: Caller) -> list[WebhookShown]:
        return [each for each in self._calls.describe_webhooks() if caller.realm in ("", each.realm)]


def without_secrets(url: str) -> str:
    """Remove the user, password and query from a URL, because they may contain credentials."""
    parts = urlsplit(url)
    return f"{parts.scheme}://{parts.netloc.rpartition('@')[2]}{parts.path}"
