"""Webhooks: URLs that are told what happens, and how that goes."""

from __future__ import annotations

from typing import Annotated, Final, Literal

from relay.admin.schema.base import NODES, ONE_OF_ALL, FromNodes, Operation, Reply, Request, field, name


class ListWebhooks(Request, frozen=True, kw_only=True):
    """All webhooks of the configuration."""

    node: Annotated[str, ONE_OF_ALL] = ""


class WebhookShown(Reply, frozen=True, kw_only=True):
    """One webhook."""

    webhook: Annotated[str, field(1, "its name")]
    url: Annotated[str, field(2, "the URL, without user, password and query")]
    realm: Annotated[str, field(3, "the realm whose events it gets")]
    events: Annotated[tuple[str, ...], field(4, "the kinds of events that it gets")]
    channels: Annotated[tuple[str, ...], field(5, "the channels whose events it gets")]
    state: Annotated[
        Literal["up", "down"], field(6, "down: it did not answer, or refused everything; see `next_at_ms`", "least")
    ]
    waiting: Annotated[int, field(7, "events that it has not accepted yet", "sum")]
    delivered: Annotated[int, field(8, "events accepted since the node started", "sum")]
    failures: Annotated[int, field(9, "failed requests since the node started", "sum")]
    dropped: Annotated[int, field(10, "events given up: too old, or too many", "sum")]
    error: Annotated[str, field(11, "why the last request failed; empty: it did not")] = ""
    error_at_ms: Annotated[int, field(12, "when it failed, Unix time in ms")] = 0
    taken_at_ms: Annotated[int, field(13, "when it last accepted events, Unix time in ms; 0: never", "most")] = 0
    next_at_ms: Annotated[int, field(14, "when the next try is, Unix time in ms; 0: none is planned", "least")] = 0
    nodes: Annotated[tuple[str, ...], NODES] = ()


class WebhooksShown(FromNodes, frozen=True, kw_only=True):
    """All of them."""

    webhooks: Annotated[tuple[WebhookShown, ...], field(1, "in the order of the configuration", "rows")]


class OneWebhook(Request, frozen=True, kw_only=True):
    """A webhook."""

    webhook: Annotated[str, name(1, "its name", True)]


class WebhookAsked(FromNodes, frozen=True, kw_only=True):
    """What is told now."""

    waiting: Annotated[int, field(1, "waiting events", "sum")]


LIST_WEBHOOKS: Final = Operation(
    name="webhook.list", about="List webhooks with their waiting events and the last error.",
    request=ListWebhooks, reply=WebhooksShown, permission="read", repeatable=True, nodes="all",
)  # fmt: skip
RETRY_WEBHOOK: Final = Operation(
    name="webhook.retry", about="Send the waiting events of a webhook now, without waiting for the next try.",
    request=OneWebhook, reply=WebhookAsked, permission="operate", repeatable=True, nodes="all",
)  # fmt: skip
