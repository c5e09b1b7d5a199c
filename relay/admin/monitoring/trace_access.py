"""Decides who sees the arguments and errors of the node's privileged procedures in a trace.

They hold keys, documents and credentials, and an error can quote the arguments or what is stored. The right to trace
does not include reading any of that, so a trace shows them only to a reader who could read them directly.

For ``$config`` documents, the ``names`` of an admin's API key must therefore cover all of ``config.**``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import TYPE_CHECKING, Final

import msgspec
from msgspec import UNSET, structs

from relay.admin.schema.traces import ReplyShown, TraceShown
from relay.core.authorization import is_allowed
from relay.wire.key_groups import DEFAULT_GROUP, procedure_prefix

if TYPE_CHECKING:
    from relay.admin.dispatcher import Caller
    from relay.admin.schema.base import SessionNeed

PRIVILEGED_PREFIXES: Final = ("$admin.", "$backup.", "$config.", "$keys.", "$raft.")
DOCUMENT_PREFIXES: Final = ("$config.", "$admin.kv.document", "$admin.kv.save")
ALL_DOCUMENTS: Final = "config.**"
CREDENTIAL_FIELDS: Final = {"$room.join": ("code", "key"), "$tunnel.open": ("hashed_password",)}
"""The optional arguments that admit a client. ``redact`` masks neither common names nor binary encodings."""
CREDENTIAL_BODIES: Final = frozenset(
    ("$direct.rejoin", "$direct.signal", "$direct.verify", "$tunnel.carrier", "$tunnel.open_protected")
)
"""The messages that carry a credential without its name: as the whole body, by position, or inside other text."""


def has_credential(name: str, body: bytes) -> bool:
    """Return whether a message to or from a built-in procedure carries a credential, in any encoding."""
    if name in CREDENTIAL_BODIES:
        return bool(body)
    fields = CREDENTIAL_FIELDS.get(name, ())
    return any(msgspec.json.encode(field) in body or msgspec.msgpack.encode(field) in body for field in fields)


def as_seen_by(caller: Caller, trace: TraceShown) -> TraceShown:
    """Remove from a trace what an API caller may not see.

    A key with the role ``read`` gets only the size of a reply, which may hold anything that its receiver may know.
    """
    if trace.reply is not None and "operate" not in caller.permissions:
        trace = structs.replace(trace, reply=ReplyShown(size=trace.reply.size))
    return trace if _may_read(caller, trace.name) else masked(trace)


def _may_read(caller: Caller, name: str) -> bool:
    """Return whether an API caller may see the arguments and errors of the messages named ``name``."""
    if not name.startswith(PRIVILEGED_PREFIXES):
        return True
    if not caller.is_node_wide or caller.is_confined or "admin" not in caller.permissions:
        return False
    if name.startswith(DOCUMENT_PREFIXES):
        return is_allowed(caller.name_permissions, "subscribe", "channel", ALL_DOCUMENTS)
    return True


def needs_to_read(name: str, key_groups: Iterable[str]) -> list[SessionNeed]:
    """Return what a session must be allowed to do, to see the arguments and errors of the messages named ``name``.

    A session has no API role, and its permission for ``$admin.trace`` says nothing about the other procedures.
    """
    if name.startswith(DOCUMENT_PREFIXES):
        return [("call", "$config.get"), ("subscribe", ALL_DOCUMENTS)]
    if name.startswith(("$raft.", "$keys.")):
        return [("call", f"{name.rpartition('.')[0]}.range")]
    if name.startswith("$admin.kv."):  # Its arguments can name the keys of any group.
        return [("call", f"{procedure_prefix(group)}.range") for group in (DEFAULT_GROUP, *key_groups)]
    return [("call", name)] if name.startswith(PRIVILEGED_PREFIXES) else []


def masked(trace: TraceShown) -> TraceShown:
    """Return ``trace`` without the message's body and the text of its error."""
    steps = tuple(structs.replace(step, about="") if step.step == "refused" else step for step in trace.steps)
    return structs.replace(trace, steps=steps, body=UNSET, text=UNSET, data=UNSET, codec="raw")
