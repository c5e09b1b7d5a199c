"""Schema of the ``realm.*`` operations, which list the tenants and delete their data."""

from __future__ import annotations

from typing import Annotated, Final

from relay.admin.schema.base import (
    PAGE_DEFAULT,
    FromNodes,
    InRealmFromNodes,
    Operation,
    Pages,
    Reply,
    Request,
    after_field,
    field,
    limit_field,
)

DELETION_S: Final = 60.0


class ListRealms(Request, frozen=True, kw_only=True):
    """Request for a page of the realms that have sessions, queues, histories or last values."""

    search: Annotated[str, field(1, "only names that contain this; case does not matter")] = ""
    limit: Annotated[int, limit_field(2)] = PAGE_DEFAULT
    after: Annotated[str, after_field(3)] = ""


class RealmShown(Reply, frozen=True, kw_only=True):
    """What a realm uses. Where each node has a store of its own, `histories` and `last_values` are of the fullest."""

    name: Annotated[str, field(1, "the realm")]
    sessions: Annotated[int, field(2, "sessions, including disconnected ones", "sum")] = 0
    queues: Annotated[int, field(3, "queues and inboxes that have messages or consumers", "sum")] = 0
    waiting: Annotated[int, field(4, "messages in them, including delayed and running ones", "sum")] = 0
    dead: Annotated[int, field(5, "their dead letters", "sum")] = 0
    queue_bytes: Annotated[int, field(6, "the size of those messages", "sum")] = 0
    histories: Annotated[int, field(7, "channels with a stored history", "most")] = 0
    last_values: Annotated[int, field(8, "channels with a last value", "most")] = 0


class RealmPage(FromNodes, frozen=True, kw_only=True):
    """A page of realms."""

    realms: Annotated[tuple[RealmShown, ...], field(1, "by name", "rows")]
    next: Annotated[str, field(2, "`after` for the next page; empty: this is the last one")] = ""


class DeleteRealm(Request, frozen=True, kw_only=True):
    """Request to delete the data of the realm that `realm` names."""

    confirm: Annotated[str, field(1, "the realm's name again, as a confirmation")]

    def expected_duration_s(self) -> float:
        return DELETION_S


class RealmDeleted(InRealmFromNodes, frozen=True, kw_only=True):
    """The result of a deletion. It is complete only if no node is `missing`; otherwise, repeat it."""

    was_empty: Annotated[bool, field(1, "true: `realm.list` did not show the realm, as after a misspelling")] = False


LIST_REALMS: Final = Operation(
    name="realm.list",
    about="List the realms (tenants), with what they use.",
    request=ListRealms,
    reply=RealmPage,
    permission="read",
    is_idempotent=True,
    nodes="all",
    pages=Pages(rows_field="realms"),
)
DELETE_REALM: Final = Operation(
    name="realm.delete",
    about="Revoke all tokens of a realm, end its sessions, and delete its data.",
    request=DeleteRealm,
    reply=RealmDeleted,
    permission="admin",
    is_idempotent=True,
    nodes="all",
)
