"""What one row of the table of operations is made of; ``relay.admin.schema.catalog`` says what follows from it."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Annotated, Any, Final, Generic, Literal, Self, TypeVar

import attrs
import msgspec
from msgspec import Meta

from relay.config.types import NAME_BYTES_MAX

Permission = Literal["read", "publish", "operate", "admin"]
"""``read``: look at everything but secrets. ``publish``: send messages, call procedures. ``operate``: change what
sessions, channels and queues do. ``admin``: change the node itself, and who may come in."""

Label = Annotated[str, Meta(min_length=1, pattern=r"^(?!relay\.)")]
"""What metadata and tags are known by; those that begin with ``relay.`` are the server's own."""
Codec = Literal["raw", "text", "json", "msgpack", "protobuf", "form", "cbor", "wamp"]

Merged = Literal["first", "sum", "least", "most", "all", "rows"]
"""What a field of a reply becomes where several nodes have answered.

=========  ==========================================================================================================
first      the first value that says something: what is the same on all nodes, or true on one
sum        numbers are added; series of them one by one, the newest at the end
least      the smallest that is not 0
most       the largest; of series one by one
all        one list behind the other
rows       the same, and rows with the same first field become one, by these rules
=========  ==========================================================================================================
"""
Nodes = Literal["here", "process", "one", "all", "leader"]
"""Which nodes carry out an operation.

=========  ==========================================================================================================
here       the one that is asked; messages and what is shared find their way by themselves
process    the same as ``one``, with all of its workers
one        the one that is asked, or the one that the request's ``node`` names
all        all of them, or the one that ``node`` names. What only one has, such as a session, is found wherever it is
leader     the one that leads the replicated state, whichever is asked
=========  ==========================================================================================================
"""

PAGE_DEFAULT: Final = 100
PAGE_MAX: Final = 1000
TEXT_LETTERS_MAX: Final = 1000
BASE64_PATTERN: Final = r"^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{2}==)?$"
PLACE: Final = r"^$|(^|-)0*[1-9a-f][0-9a-f]*$"
"""A session's id, by its end: a number from 1 on."""
_BYTE: Final = "(25[0-5]|2[0-4][0-9]|1[0-9]{2}|[1-9]?[0-9])"
NETWORK: Final = rf"^({_BYTE}\.){{3}}{_BYTE}/(3[0-2]|[12]?[0-9])$"
PATTERN_PATTERN: Final = r"^(?!(.*\.)?\*\*\.)[^\u0000-\u001f\u007f-\u009f]+$"
NAME_PATTERN: Final = r"^(?!(.*\.)?\*\*?(\.|$))[^\u0000-\u001f\u007f-\u009f]+$"


def field(number: int, about: str, merged: Merged = "first", **bounds: Any) -> Meta:
    """What the table knows of a field: its number, a sentence, and bounds as in ``msgspec.Meta``. ``merged``: what the
    answers of several nodes become."""
    return Meta(description=about, extra={"number": number, "merged": merged}, **bounds)


def name(number: int, about: str, wanted: bool = False) -> Meta:
    """As ``field``, for one that holds a name; ``wanted``: it has no default."""
    pattern = NAME_PATTERN if wanted else f"^$|{NAME_PATTERN}"
    return Meta(description=about, extra={"number": number}, pattern=pattern, max_length=NAME_BYTES_MAX)


def pattern(number: int, about: str, wanted: bool = False) -> Meta:
    """As ``name``, for one that may be a pattern of names."""
    regex = PATTERN_PATTERN if wanted else f"^$|{PATTERN_PATTERN}"
    return Meta(description=about, extra={"number": number}, pattern=regex, max_length=NAME_BYTES_MAX)


def packed(number: int, about: str) -> Meta:
    """As ``field``, for bytes."""
    return Meta(description=about, extra={"number": number}, extra_json_schema={"pattern": BASE64_PATTERN})


class Request(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True, forbid_unknown_fields=True):
    """Base of all requests. A realm is not among the fields: a caller acts in its own."""

    def shown(self) -> Request:
        """What the log may show of it."""
        return self

    def needs(self) -> Permission | None:
        """The permission that it takes beside the operation's, because of what it asks for."""
        return None


class Reply(msgspec.Struct, frozen=True, kw_only=True):
    """Base of all replies."""

    def settled(self) -> Self:
        """What is left of it when the answers of several nodes were merged."""
        return self


ONE_OF_ALL: Final = field(90, "only this node, by its number in `cluster.show`; empty: all nodes")
ANOTHER: Final = field(90, "another node, by its number in `cluster.show`; empty: this one")
ANOTHER_OR_ALL: Final = field(90, "another node, by its number in `cluster.show`, or `all`; empty: this one")
"""The field ``node`` of a request."""
NODE: Final = field(90, "the node that has it, by its number in `cluster.show`; empty: a node on its own")
NODES: Final = field(90, "the nodes that have it, by their numbers in `cluster.show`; none: a node on its own", "all")
"""``node`` and ``nodes`` of a row."""


class Missing(Reply, frozen=True, kw_only=True):
    """A node that did not answer."""

    node: Annotated[str, field(1, "number of the node")]
    why: Annotated[str, field(2, "what is known of the reason")]


class FromNodes(Reply, frozen=True, kw_only=True):
    """Base of replies to which all nodes of a cluster contribute."""

    answered: Annotated[int, field(91, "number of nodes that answered", "sum")] = 1
    missing: Annotated[tuple[Missing, ...], field(92, "nodes that did not; their part is missing", "all")] = ()


class Failed(Reply, frozen=True, kw_only=True, omit_defaults=True):
    """Why one of several things was not done."""

    error: Annotated[str, field(1, "its name")]
    code: Annotated[int, field(2, "its number in the protocol")]
    detail: Annotated[str, field(3, "the sentence for people")]
    temporary: Annotated[bool, field(4, "the same request may succeed later")] = False
    outcome: Annotated[str, field(5, "`not_done`, or `unknown` if it may have been done")] = ""


@attrs.frozen(kw_only=True)
class Pages:
    """How a list is sorted and cut into pages, so that those of several nodes can be joined.

    ``rows``: the reply's field. They are sorted by their first field, or for an ``order`` in ``ranks`` by that column,
    the largest first. ``tie``: by what rows of the same rank are sorted, made of the first field. ``whole``: orders of
    which there is one page only.
    """

    rows: str
    ranks: Mapping[str, str] = attrs.field(factory=dict)
    tie: Callable[[str], Any] = str
    whole: tuple[str, ...] = ()


Asked = TypeVar("Asked", bound=Request)
Answered = TypeVar("Answered", bound=Reply)


@attrs.frozen(kw_only=True)
class Operation(Generic[Asked, Answered]):
    """One row of the table; see the module."""

    name: str
    about: str
    request: type[Asked]
    reply: type[Answered]
    permission: Permission
    repeatable: bool
    follows: bool = False
    nodes: Nodes = "here"
    pages: Pages | None = None

    @property
    def reads(self) -> bool:
        """Whether it changes nothing."""
        return self.permission == "read"
