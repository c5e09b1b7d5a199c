"""Schema of the ``retained.*`` operations, which list and delete last values (retained messages)."""

from __future__ import annotations

from typing import Annotated, Any, Final

from msgspec import UNSET, UnsetType

from relay.admin.schema.base import (
    NODE_FIELD,
    PAGE_DEFAULT,
    InRealm,
    Operation,
    Reply,
    Request,
    after_field,
    bytes_field,
    field,
    limit_field,
    name,
    pattern,
)


class ListRetained(Request, frozen=True, kw_only=True):
    """Request for a page of last values."""

    pattern: Annotated[str, pattern(1, "only channels that match this pattern, such as room.*; empty: all")] = ""
    search: Annotated[str, field(2, "only channels whose name contains this; case does not matter")] = ""
    after: Annotated[str, after_field(3)] = ""
    limit: Annotated[int, limit_field(4)] = PAGE_DEFAULT
    node: Annotated[str, NODE_FIELD] = ""


class RetainedShown(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """A channel's last value. Its content is in one of `body`, `text` and `data`."""

    channel: Annotated[str, field(1, "the channel")]
    at_ms: Annotated[int, field(2, "when it was published, Unix time in ms")]
    size: Annotated[int, field(3, "size of its body in bytes")]
    expires_ms: Annotated[int, field(4, "expires at this time, Unix time in ms")] = 0
    user: Annotated[str, field(5, "user who published it; absent: the node, or a program without a session")] = ""
    restricted: Annotated[bool, field(6, "true: it is only for certain receivers, so its content is omitted")] = False
    body: Annotated[Any, field(7, "a JSON value")] = UNSET
    text: Annotated[str | UnsetType, field(8, "text")] = UNSET
    data: Annotated[bytes | UnsetType, bytes_field(9, "bytes; base64 in JSON")] = UNSET
    codec: Annotated[str, field(10, "codec of `data`")] = "raw"
    node: Annotated[str, field(90, "the node that read it; with a shared store, all nodes have the same")] = ""


class RetainedPage(InRealm, frozen=True, kw_only=True):
    """A page of last values. It can be short or empty although more follow."""

    values: Annotated[tuple[RetainedShown, ...], field(1, "in the order of their channels")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""
    stale: Annotated[bool, field(3, "the node is cut off or catching up, so this may be out of date")] = False


class DeleteRetained(Request, frozen=True, kw_only=True):
    """Request to delete a channel's last value."""

    channel: Annotated[str, name(1, "the channel", required=True)]
    node: Annotated[str, NODE_FIELD] = ""


class RetainedDeleted(InRealm, frozen=True, kw_only=True):
    """Reports whether there was a last value."""

    deleted: Annotated[bool, field(1, "false: the channel had no last value")]


LIST_RETAINED: Final = Operation(
    name="retained.list",
    about="List the channels' last values (retained messages).",
    request=ListRetained,
    reply=RetainedPage,
    permission="read",
    is_idempotent=True,
    nodes="one",
)
DELETE_RETAINED: Final = Operation(
    name="retained.delete",
    about="Delete a channel's last value by publishing an empty one, which current subscribers receive.",
    request=DeleteRetained,
    reply=RetainedDeleted,
    permission="operate",
    is_idempotent=True,
    nodes="one",
)
