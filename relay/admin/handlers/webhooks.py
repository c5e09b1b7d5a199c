"""Admin operations that show the delivery state of webhooks and retry them."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Protocol

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import webhooks as schema
from relay.admin.schema.webhooks import ListWebhooks, OneWebhook, WebhookAsked, WebhookShown, WebhooksShown
from relay.errors import NotFound
from relay.wire.server_urls import parse_url


class WebhookBackend(Protocol):
    """The interface through which the admin operations use the webhook delivery service."""

    def describe_webhooks(self) -> Sequence[WebhookShown]:
        """Return the current state of every webhook."""

    def retry_now(self, realm: str, name: str) -> None:
        """Send a webhook's pending events now, without waiting for the next retry."""


class WebhookOperations:
    """Handles the ``webhook.*`` operations."""

    def __init__(self, dispatcher: AdminDispatcher, backend: WebhookBackend) -> None:
        self._backend = backend
        dispatcher.register(schema.LIST_WEBHOOKS, self._list)
        dispatcher.register(schema.RETRY_WEBHOOK, self._retry)

    def _list(self, request: ListWebhooks, caller: Caller) -> WebhooksShown:
        return WebhooksShown(webhooks=tuple(self._visible_webhooks(caller)))

    def _retry(self, request: OneWebhook, caller: Caller) -> WebhookAsked:
        matches = [webhook for webhook in self._visible_webhooks(caller) if webhook.webhook == request.webhook]
        if not matches:
            raise NotFound(f"there is no webhook {request.webhook!r} in the configuration (webhooks)")

        for webhook in matches:
            self._backend.retry_now(webhook.realm, webhook.webhook)
        return WebhookAsked(waiting=sum(webhook.waiting for webhook in matches))

    def _visible_webhooks(self, caller: Caller) -> list[WebhookShown]:
        return [webhook for webhook in self._backend.describe_webhooks() if caller.realm in ("", webhook.realm)]


def without_secrets(url: str) -> str:
    """Remove the user, password and query from a URL, because they may contain credentials."""
    try:
        return parse_url(url).without_credentials.partition("?")[0]
    except ValueError:  # The configuration's check accepts an invalid port, but only in a URL without credentials.
        return url.partition("?")[0]
