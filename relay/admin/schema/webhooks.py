"""Schema of the ``webhook.*`` operations, which show the delivery state of webhooks and retry them."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import (
    NODE_FILTER_FIELD,
    NODES,
    InRealmFromNodes,
    Operation,
    Reply,
    Request,
    field,
    name,
)


class ListWebhooks(Request, frozen=True, kw_only=True):
    """Request for all configured webhooks."""

    node: Annotated[str, NODE_FILTER_FIELD] = ""


class WebhookShown(Reply, frozen=True, kw_only=True):
    """The delivery state of a webhook."""

    webhook: Annotated[str, field(1, "name of the webhook")]
    url: Annotated[str, field(2, "the URL, without user, password and query")]
    realm: Annotated[str, field(3, "the realm whose events it receives")]
    events: Annotated[tuple[str, ...], field(4, "the event types that it receives")]
    channels: Annotated[tuple[str, ...], field(5, "the channels whose events it receives")]
    state: Annotated[Literal["up", "down"], field(6, "down: the latest request failed; see `next_at_ms`", "least")]
    waiting: Annotated[int, field(7, "events waiting to be delivered", "sum")]
    delivered: Annotated[int, field(8, "events delivered since the node started", "sum")]
    failures: Annotated[int, field(9, "failed requests since the node started", "sum")]
    dropped: Annotated[int, field(10, "events dropped because they were too old or too many", "sum")]
    error: Annotated[str, field(11, "why a request last failed; empty: none has")] = ""
    error_at_ms: Annotated[int, field(12, "when it failed, Unix time in ms")] = 0
    taken_at_ms: Annotated[
        int, field(13, "when it last accepted events, Unix time in ms; 0: not since the node started", "most")
    ] = 0
    next_at_ms: Annotated[int, field(14, "time of the next retry, Unix time in ms; 0: none is scheduled", "least")] = 0
    nodes: Annotated[tuple[str, ...], NODES] = ()


class WebhooksShown(InRealmFromNodes, frozen=True, kw_only=True):
    """The configured webhooks."""

    webhooks: Annotated[tuple[WebhookShown, ...], field(1, "in the order of the configuration", "rows")]


class OneWebhook(Request, frozen=True, kw_only=True):
    """Identifies a webhook."""

    webhook: Annotated[str, name(1, "name of the webhook", required=True)]


class WebhookAsked(InRealmFromNodes, frozen=True, kw_only=True):
    """The number of events being retried."""

    waiting: Annotated[int, field(1, "waiting events", "sum")]


LIST_WEBHOOKS: Final = Operation(
    name="webhook.list",
    about="List webhooks with their waiting events and the last error.",
    request=ListWebhooks,
    reply=WebhooksShown,
    permission="read",
    is_idempotent=True,
    nodes="all",
)
RETRY_WEBHOOK: Final = Operation(
    name="webhook.retry",
    about="Send a webhook's waiting events now, without waiting for the next retry.",
    request=OneWebhook,
    reply=WebhookAsked,
    permission="operate",
    is_idempotent=True,
    nodes="all",
)
