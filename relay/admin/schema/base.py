"""Base classes and field helpers for declaring admin operations."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final, Literal, Self

import attrs
import msgspec
from msgspec import Meta

from relay.config.types import NAME_BYTES_MAX

Permission = Literal["read", "publish", "operate", "admin"]
"""A permission that an operation requires.

``read`` allows viewing everything except secrets. ``publish`` allows sending messages, calling procedures and creating
game rooms. ``operate`` allows changing sessions, channels and queues. ``admin`` allows changing the node itself and who
can access it.
"""

SessionNeed = tuple[Literal["call", "subscribe", "publish"], str]
"""An action, and the built-in procedure or the channel to which it applies."""

Label = Annotated[str, Meta(min_length=1, pattern=r"^(?!relay\.)")]
"""A metadata or tag key. Keys that start with ``relay.`` are reserved for the server."""
Codec = Literal["raw", "text", "json", "msgpack", "protobuf", "form", "cbor", "wamp"]

Merged = Literal["first", "sum", "least", "most", "all", "rows"]
"""How a reply field is merged when several nodes respond.

=========  ==========================================================================================================
first      the first non-empty value; for values that are equal on all nodes or set on only one
sum        the sum; series are added element-wise, aligned at the newest value
least      the smallest non-zero value
most       the largest value; element-wise for series
all        the concatenation of the lists
rows       the concatenation, in which rows with the same first field are merged by these rules
=========  ==========================================================================================================
"""
Nodes = Literal["here", "process", "one", "all", "primaries", "leader"]
"""Which nodes run an operation.

=========  ==========================================================================================================
here       the node that receives the request; messages and shared state reach other nodes by the usual routes
one        the node that receives the request, or the one named in its ``node`` field
process    like ``one``, but on every worker of that node
all        every node, or the one named in ``node``; finds an object such as a session on whichever node has it
primaries  like ``all``, but in a cluster only on the primary worker of each node
leader     the leader of the replicated state, whichever node receives the request
=========  ==========================================================================================================
"""

PAGE_DEFAULT: Final = 100
PAGE_MAX: Final = 1000
STEP_S: Final = 5
SAMPLES_MAX: Final = 120
"""The number of samples in a channel's or queue's time series: one every ``STEP_S`` seconds, for ten minutes."""
TEXT_LETTERS_MAX: Final = 1000
BASE64_PATTERN: Final = r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{2}==)?$"
SESSION_CURSOR_PATTERN: Final = r"^$|^[0-9]+ "
"""A regular expression for a cursor of ``session.list``: a session's start time, a space, and its ID."""
_BYTE: Final = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
NETWORK: Final = rf"^({_BYTE}\.){{3}}{_BYTE}/(3[0-2]|[12]?[0-9])$"
PATTERN_PATTERN: Final = r"^(?!(.*\.)?\*\*\.)[^\u0000-\u001f\u007f-\u009f]+$"
NAME_PATTERN: Final = r"^(?!(.*\.)?\*\*?(\.|$))[^\u0000-\u001f\u007f-\u009f]+$"
REALM_PATTERN: Final = r"^[^\u0000-\u001f\u007f-\u009f]*$"

NOUNS_ACROSS_REALMS: Final = frozenset(
    ("application", "bridge", "cluster", "direct", "drain", "listener", "logger", "node", "problem", "proxy")
) | frozenset(("session", "turn", "webhook"))
NAMES_ACROSS_REALMS: Final = frozenset(
    ("kv.elections", "kv.groups", "kv.leases", "kv.list", "kv.show", "realm.list", "token.check", "token.revoke")
) | frozenset(("queue.turn", "tunnel.close", "tunnel.list"))
"""The operations that can act in all realms at once, by their first word and by their whole name."""


def field(number: int, description: str, merged: Merged = "first", **bounds: Any) -> Meta:
    """Return the annotation for a request or reply field.

    Args:
        number: The Protocol Buffers field number.
        description: The description shown to users.
        merged: How values from several nodes are combined.
        bounds: Constraints for ``msgspec.Meta``.
    """
    return Meta(description=description, extra={"number": number, "merged": merged}, **bounds)


def name(number: int, description: str, required: bool = False) -> Meta:
    """Annotate a field that holds a name. It may be empty unless ``required`` is True."""
    pattern = NAME_PATTERN if required else f"^$|{NAME_PATTERN}"
    return Meta(description=description, extra={"number": number}, pattern=pattern, max_length=NAME_BYTES_MAX)


def pattern(number: int, description: str, required: bool = False) -> Meta:
    """Annotate a field that holds a name or a pattern. It may be empty unless ``required`` is True."""
    regex = PATTERN_PATTERN if required else f"^$|{PATTERN_PATTERN}"
    return Meta(description=description, extra={"number": number}, pattern=regex, max_length=NAME_BYTES_MAX)


def limit_field(number: int) -> Meta:
    """Annotate the field that limits the length of a page."""
    return field(number, "at most this many", ge=1, le=PAGE_MAX)


def after_field(number: int, **bounds: Any) -> Meta:
    """Annotate the field that holds the cursor of a page."""
    return field(number, "continue after the previous page: its `next`", **bounds)


def bytes_field(number: int, description: str) -> Meta:
    """Annotate a bytes field, which is base64 in JSON."""
    return Meta(description=description, extra={"number": number}, extra_json_schema={"pattern": BASE64_PATTERN})


def realm_field(number: int) -> Meta:
    """Annotate the field in which a request names its realm."""
    return field(number, "the realm, or `*` for all", pattern=REALM_PATTERN, max_length=NAME_BYTES_MAX)


class Request(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Base class of requests. The dispatcher moves ``realm`` into the ``Caller``, so a handler finds it empty."""

    realm: Annotated[str, realm_field(93)] = ""

    def redacted(self) -> Request:
        """Return the request with any sensitive content removed, for logging."""
        return self

    def extra_permission(self) -> Permission | None:
        """Return the permission that this request needs in addition to the operation's permission, or None."""
        return None

    def reaches_all_realms(self) -> bool:
        """Return whether this request reads the data of all realms, or creates a way to do so."""
        return False

    def session_needs(self) -> tuple[SessionNeed, ...]:
        """Return what a session must be allowed to do by itself, because a permission for ``$admin`` does not say."""
        return ()

    def expected_duration_s(self) -> float:
        """Return how long the operation is meant to take, which extends the wait for other nodes and workers."""
        return 0.0


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """Base class of replies."""

    def finalized(self) -> Self:
        """Return the final reply after merging. Subclasses override this to recompute derived fields."""
        return self


NODE_FILTER_FIELD: Final = field(90, "only this node, by its name or its number in `cluster.show`; empty: all nodes")
NODE_FIELD: Final = field(90, "another node, by its name or its number in `cluster.show`; empty: this one")
NODE_OR_ALL_FIELD: Final = field(
    90, "another node, by its name or its number in `cluster.show`, or `all`; empty: this one"
)
"""Annotations for the ``node`` field of a request."""
NODE: Final = field(90, "the node it is on, by its number in `cluster.show`; empty on a standalone node")
NODES: Final = field(90, "the nodes it is on, by their numbers in `cluster.show`; empty on a standalone node", "all")
"""Annotations for the ``node`` and ``nodes`` fields of a row."""
REALM_OF_REPLY: Final = field(93, "the realm in which the request has acted, or `*` for all")

NO_LINK: Final = "this node has no link to it"
"""The reason for which a node is missing if it could not be asked."""


class Missing(Reply, frozen=True, kw_only=True):
    """A node that did not answer."""

    node: Annotated[str, field(1, "number of the node")]
    why: Annotated[str, field(2, "the reason, if known")]

    @property
    def was_linked(self) -> bool:
        """False if the node already seemed to be down when the request began."""
        return self.why != NO_LINK


class FromNodes(Reply, frozen=True, kw_only=True):
    """Base class of replies that are merged from all nodes of a cluster."""

    answered: Annotated[int, field(91, "number of nodes that answered", "sum")] = 1
    missing: Annotated[tuple[Missing, ...], field(92, "nodes that did not answer; their data is missing", "all")] = ()


class InRealm(Reply, frozen=True, kw_only=True):
    """Base class of replies that name their realm. The dispatcher fills it in."""

    realm: Annotated[str, REALM_OF_REPLY] = "default"


class InRealmFromNodes(FromNodes, frozen=True, kw_only=True):
    """Like ``InRealm``, for replies that are merged from all nodes."""

    realm: Annotated[str, REALM_OF_REPLY] = "default"


class Failed(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """The error for one item of a batch or broadcast."""

    error: Annotated[str, field(1, "name of the error")]
    code: Annotated[int, field(2, "error code in the client protocol")]
    detail: Annotated[str, field(3, "human-readable message")]
    temporary: Annotated[bool, field(4, "the same request may succeed later")] = False
    outcome: Annotated[str, field(5, "`not_done`, or `unknown` if the request may have taken effect")] = ""


@attrs.frozen(kw_only=True)
class Pages:
    """Describes how a list is sorted and paginated, so that pages from several nodes can be merged.

    Attributes:
        rows_field: The reply field that holds the rows. By default they are sorted by their first field.
        rank_columns: Maps a request's ``order`` to the column by which to sort the rows instead, in descending order.
        tie_breaker: Converts a row's first field to a secondary sort key, which breaks ties between rows.
        single_page_orders: The values of ``order`` for which the list has only one page.
    """

    rows_field: str
    rank_columns: Mapping[str, str] = attrs.field(factory=dict)
    tie_breaker: Callable[[str], Any] = str
    single_page_orders: tuple[str, ...] = ()


@attrs.frozen(kw_only=True)
class Operation[RequestT: Request, ReplyT: Reply]:
    """The declaration of an admin operation. ``relay.admin.schema.catalog`` explains the attributes."""

    name: str
    about: str
    request: type[RequestT]
    reply: type[ReplyT]
    permission: Permission
    is_idempotent: bool
    is_streaming: bool = False
    nodes: Nodes = "here"
    pages: Pages | None = None
    only_reads: bool = False
    has_secret_errors: bool = False
    spans_realms: bool = attrs.field(init=False)

    @spans_realms.default
    def _spans_realms(self) -> bool:
        return self.name in NAMES_ACROSS_REALMS or self.name.partition(".")[0] in NOUNS_ACROSS_REALMS

    @property
    def names_realm(self) -> bool:
        """True if the reply says in which realm the operation has acted."""
        return issubclass(self.reply, InRealm | InRealmFromNodes)

    @property
    def is_read_only(self) -> bool:
        """True if the operation is read-only."""
        return self.only_reads or self.permission == "read"
