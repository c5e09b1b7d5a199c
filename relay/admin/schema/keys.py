"""Schema of the ``kv.*`` operations, which show keys, leases and elections, and edit application configuration.

All realms share the keys, and they may hold secrets. Even reading therefore needs the ``admin`` role.
"""

from __future__ import annotations

from typing import Annotated, Any, Final, Literal

from msgspec import structs

from relay.admin.schema.base import (
    PAGE_DEFAULT,
    InRealm,
    Operation,
    Reply,
    Request,
    SessionNeed,
    after_field,
    bytes_field,
    field,
    limit_field,
    realm_field,
)
from relay.wire.key_groups import DEFAULT_GROUP, procedure_prefix

PREVIEW_BYTES: Final = 200
NAMES_SHOWN_MAX: Final = 10
KEY_LETTERS_MAX: Final = 4096
NUMBER_MAX: Final = 2**63 - 1

Format = Literal["json", "yaml", "toml", "xml", "text"]

_GROUP: Final = field(1, "the key group", pattern=r"^[a-z][a-z0-9_-]{0,62}$")
_PREFIX: Final = field(2, "only names that start with this", max_length=KEY_LETTERS_MAX)
_AFTER: Final = after_field(3, max_length=KEY_LETTERS_MAX)
_LIMIT: Final = limit_field(4)
_NEXT: Final = field(2, "`after` for the next page; empty: this is the last one")
_STALE: Final = field(20, "the node cannot reach the store's leader, so this may be out of date")
_REALM: Final = realm_field(1)
_NAME: Final = field(2, "the document's name", min_length=1, max_length=255)


class ListKeyGroups(Request, frozen=True, kw_only=True):
    """Request for the key groups."""

    def session_needs(self) -> tuple[SessionNeed, ...]:
        return (("call", "$raft.status"),)

    def reaches_all_realms(self) -> bool:
        return True


class KeyGroupShown(Reply, frozen=True, kw_only=True):
    """A key group, as this node sees it."""

    group: Annotated[str, field(1, "its name")]
    keys: Annotated[int, field(2, "number of keys that count against its quota")] = 0
    keys_max: Annotated[int, field(3, "its quota of keys")] = 0
    size: Annotated[int, field(4, "total size of those keys and their values, in bytes")] = 0
    size_max: Annotated[int, field(5, "its quota of bytes")] = 0
    leases: Annotated[int, field(6, "number of leases")] = 0
    error: Annotated[str, field(7, "why it is unavailable; empty: it is available")] = ""


class KeyGroups(Reply, frozen=True, kw_only=True):
    """The key groups of this node."""

    groups: Annotated[tuple[KeyGroupShown, ...], field(1, "the default group, and then those in `key_groups`")]


class _InGroup(Request, frozen=True, kw_only=True):
    group: Annotated[str, _GROUP] = DEFAULT_GROUP

    def session_needs(self) -> tuple[SessionNeed, ...]:
        return (("call", f"{procedure_prefix(self.group)}.range"),)

    def reaches_all_realms(self) -> bool:
        return True


class ListKeys(_InGroup, frozen=True, kw_only=True):
    """Request for a page of keys."""

    prefix: Annotated[str, _PREFIX] = ""
    after: Annotated[str, _AFTER] = ""
    limit: Annotated[int, _LIMIT] = PAGE_DEFAULT


class KeyListed(Reply, frozen=True, kw_only=True):
    """A key, with the start of its value."""

    key: Annotated[str, field(1, "the key")]
    size: Annotated[int, field(2, "size of its value in bytes")]
    revision: Annotated[int, field(3, "revision of its last change")]
    lease: Annotated[int, field(4, "the lease with which it ends; 0: none")]
    preview: Annotated[str, field(5, f"up to {PREVIEW_BYTES} bytes of its value; empty if that is not text")]


class KeyPage(Reply, frozen=True, kw_only=True):
    """A page of keys."""

    keys: Annotated[tuple[KeyListed, ...], field(1, "in order, without elections and relay's own keys")]
    next: Annotated[str, _NEXT] = ""
    stale: Annotated[bool, _STALE] = False


class ShowKey(_InGroup, frozen=True, kw_only=True):
    """Request for one key."""

    key: Annotated[str, field(2, "the key", min_length=1, max_length=KEY_LETTERS_MAX)]


class KeyShown(Reply, frozen=True, kw_only=True):
    """A key and its value."""

    key: Annotated[str, field(1, "the key")]
    data: Annotated[bytes, bytes_field(2, "its value; base64 in JSON")]
    revision: Annotated[int, field(3, "revision of its last change")]
    create_revision: Annotated[int, field(4, "revision at which it was created")]
    version: Annotated[int, field(5, "how often it has been written")]
    lease: Annotated[int, field(6, "the lease with which it ends; 0: none")]
    stale: Annotated[bool, _STALE] = False


class ListLeases(_InGroup, frozen=True, kw_only=True):
    """Request for a page of leases."""

    lease: Annotated[int, field(2, "only the lease with this ID", ge=0, le=NUMBER_MAX)] = 0
    after: Annotated[str, after_field(3, pattern=r"^[0-9]{0,19}$")] = ""
    limit: Annotated[int, _LIMIT] = PAGE_DEFAULT


class LeaseShown(Reply, frozen=True, kw_only=True):
    """A lease."""

    lease: Annotated[int, field(1, "its ID")]
    ttl_ms: Annotated[int, field(2, "how long it lasts after each renewal")]
    key_count: Annotated[int, field(3, "number of keys that end with it, including candidacies")]
    keys: Annotated[tuple[str, ...], field(4, f"up to {NAMES_SHOWN_MAX} of those keys")]


class LeasePage(Reply, frozen=True, kw_only=True):
    """A page of leases."""

    leases: Annotated[tuple[LeaseShown, ...], field(1, "oldest first")]
    next: Annotated[str, _NEXT] = ""
    stale: Annotated[bool, _STALE] = False


class ListElections(ListKeys, frozen=True, kw_only=True):
    """Request for a page of locks and elections."""

    election: Annotated[str, field(5, "only the one with this name", max_length=255)] = ""


class CandidateShown(Reply, frozen=True, kw_only=True):
    """The holder of a lock, or a process that waits for it."""

    candidate: Annotated[str, field(1, "its name in the election")]
    value: Annotated[str, field(2, f"up to {PREVIEW_BYTES} bytes of the text with which it joined")]
    lease: Annotated[int, field(3, "its lease")]
    ttl_ms: Annotated[int, field(4, "how long it keeps its place after each renewal")]


class ElectionShown(Reply, frozen=True, kw_only=True):
    """A lock or election."""

    election: Annotated[str, field(1, "its name")]
    holder: Annotated[CandidateShown, field(2, "the holder of the lock, which is the leader of the election")]
    token: Annotated[str, field(3, "the holder's fencing token, as TERM:INDEX")]
    waiting_count: Annotated[int, field(4, "number of other candidates")]
    waiting: Annotated[tuple[CandidateShown, ...], field(5, f"the next {NAMES_SHOWN_MAX} of them, in order")]


class ElectionPage(Reply, frozen=True, kw_only=True):
    """A page of locks and elections. It can be short although more follow."""

    elections: Annotated[tuple[ElectionShown, ...], field(1, "in the order of their keys")]
    next: Annotated[str, _NEXT] = ""
    stale: Annotated[bool, _STALE] = False


class ListDocuments(Request, frozen=True, kw_only=True):
    """Request for a page of application configuration."""

    realm: Annotated[str, _REALM] = ""
    prefix: Annotated[str, _PREFIX] = ""
    after: Annotated[str, _AFTER] = ""
    limit: Annotated[int, _LIMIT] = PAGE_DEFAULT

    def session_needs(self) -> tuple[SessionNeed, ...]:
        return ("call", "$config.get"), ("subscribe", "config.**")


class DocumentListed(Reply, frozen=True, kw_only=True):
    """A document of application configuration, without its text."""

    name: Annotated[str, field(1, "its name")]
    revision: Annotated[int, field(2, "revision of its last change")]
    version: Annotated[int, field(3, "how often it has been written")]


class DocumentPage(InRealm, frozen=True, kw_only=True):
    """A page of one realm's application configuration."""

    documents: Annotated[tuple[DocumentListed, ...], field(1, "by name")]
    next: Annotated[str, _NEXT] = ""
    realms: Annotated[
        tuple[str, ...], field(3, f"up to {PAGE_DEFAULT} realms with documents that the caller may see")
    ] = ()
    stale: Annotated[bool, _STALE] = False


class ShowDocument(Request, frozen=True, kw_only=True):
    """Request for a document of application configuration."""

    realm: Annotated[str, _REALM] = ""
    name: Annotated[str, _NAME]

    def session_needs(self) -> tuple[SessionNeed, ...]:
        return ("call", "$config.get"), ("subscribe", f"config.{self.name}")


class DocumentShown(InRealm, frozen=True, kw_only=True):
    """A document of application configuration."""

    name: Annotated[str, field(1, "its name")]
    revision: Annotated[int, field(2, "revision of its last change")]
    format: Annotated[str, field(3, "the format of its text")]
    text: Annotated[str, field(4, "its text, exactly as it was written")]
    read_only: Annotated[bool, field(5, "true: it comes from a read-only source, so it cannot be saved")] = False


class SaveDocument(Request, frozen=True, kw_only=True):
    """Request to create or replace a document of application configuration."""

    realm: Annotated[str, _REALM] = ""
    name: Annotated[str, _NAME]
    text: Annotated[str, field(3, "its new text")]
    format: Annotated[Format, field(4, "the format of the text")] = "json"
    revision: Annotated[
        int, field(5, "fail unless it was last changed at this revision; 0: unless it is new", ge=0, le=NUMBER_MAX)
    ] = 0

    def session_needs(self) -> tuple[SessionNeed, ...]:
        return ("call", "$config.put"), ("publish", f"config.{self.name}")

    def redacted(self) -> Request:
        """Leave out the name and the text, because the role ``read`` can see the log."""
        return structs.replace(self, name="…", text="…")


class DocumentSaved(InRealm, frozen=True, kw_only=True):
    """Confirms that a document was stored."""

    revision: Annotated[int, field(1, "its new revision")]


def _reading(name: str, about: str, request: type[Request], reply: type[Reply]) -> Operation[Any, Any]:
    return Operation(
        name=name, about=about, request=request, reply=reply, permission="admin", is_idempotent=True, only_reads=True
    )


LIST_GROUPS: Final = _reading("kv.groups", "List the key groups, with their usage and quota.", ListKeyGroups, KeyGroups)
LIST_KEYS: Final = _reading("kv.list", "List the keys of a group.", ListKeys, KeyPage)
SHOW_KEY: Final = _reading("kv.show", "Show a key and its value.", ShowKey, KeyShown)
LIST_LEASES: Final = _reading("kv.leases", "List the leases of a key group.", ListLeases, LeasePage)
LIST_ELECTIONS: Final = _reading(
    "kv.elections", "List the locks and elections of a key group, with their holders.", ListElections, ElectionPage
)
LIST_DOCUMENTS: Final = _reading(
    "kv.documents", "List the documents of a realm's application configuration.", ListDocuments, DocumentPage
)
SHOW_DOCUMENT: Final = _reading(
    "kv.document", "Show a document of application configuration.", ShowDocument, DocumentShown
)
SAVE_DOCUMENT: Final = Operation(
    name="kv.save",
    about="Create or replace a document of application configuration, unless somebody else has changed it.",
    request=SaveDocument,
    reply=DocumentSaved,
    permission="admin",
    is_idempotent=False,
    has_secret_errors=True,
)
