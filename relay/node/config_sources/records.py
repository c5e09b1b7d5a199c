"""What the store remembers about each mirrored entry, and the check that refuses a write which a mirror would undo.

The record of the entry ``relay.config.REALM/NAME`` is in ``relay.config.!mirrored/REALM/NAME``. Realms are
percent-encoded, so no realm can have that prefix. Records therefore stay out of every client's reach, and are backed up
and exported together with the entries. They hold digests instead of revisions, because an export does not keep those.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from typing import Final
from urllib.parse import quote

import msgspec

from relay.config.config_sources import ConfigSource
from relay.errors import BadName, Denied
from relay.keys.kv.commands import Pair
from relay.keys.kv.elections import leader_of
from relay.keys.kv.state import KeyValueState
from relay.node.config_sources.documents import PORTABLE_NAMES, Attributes, Format, is_portable

_RECORDS: Final = "relay.config.!mirrored/"
_DIRECTORIES: Final = "relay.config.!directory/"


class Record(msgspec.Struct, frozen=True, omit_defaults=True):
    """The last state in which a document and its entry agreed.

    Attributes:
        prefix: The prefix of the source.
        path: The document's path, or "" if the entry has no document.
        digest: The digest of the entry.
        is_created: Whether the mirror created the entry, and so may delete it.
        sent: The digests of the versions that the mirror has tried to write to the source since. A write can take
            effect although it seems to fail, and must not then be taken for somebody's change to the source.
        inherited: The attributes of a document that is deleted to change its format. Another process may be the one
            that writes its successor.
    """

    prefix: str = ""
    is_writable: bool = False
    path: str = ""
    digest: str = ""
    is_created: bool = False
    sent: tuple[str, ...] = ()
    inherited: Attributes | None = None


def decode_record(pair: Pair | None) -> Record:
    """Return the record in ``pair``, or an empty one."""
    return Record() if pair is None else msgspec.json.decode(pair.value, type=Record)


class Content(msgspec.Struct, frozen=True):
    """The part of a document or a stored entry that is compared."""

    format: Format
    text: str

    @property
    def digest(self) -> str:
        """The short hash by which a record identifies this version."""
        return hashlib.sha256(f"{self.format}\0{self.text}".encode()).hexdigest()[:32]


def decode_content(entry: Pair) -> Content:
    """Return the format and text of a stored entry.

    The parsed value, which is the last field, is cut off. Its name cannot occur in the text, where quotes are escaped.
    Stored by relay 0.6: a value that is nested too deeply to decode.
    """
    head, _, _ = entry.value.partition(b',"value":')
    return msgspec.json.decode(head + b"}", type=Content)


def record_key(realm: str, name: str) -> str:
    """Return the key of an entry's record."""
    return f"{_RECORDS}{quote(realm, safe='')}/{name}"


def directory_key(source: ConfigSource) -> str:
    """Return the key that identifies the directory to which a source's changes are written."""
    return f"{_DIRECTORIES}{quote(source.realm, safe='')}/{source.prefix}"


def election_name(realm: str, prefix: str) -> str:
    """Return the name of the election whose leader mirrors a source."""
    return f"config-source.{prefix}@{quote(realm, safe='')}"


class MirroredEntries:
    """Tells ``$config`` which entries belong to a source, whether this node or only another has it configured."""

    def __init__(self, sources: Sequence[ConfigSource]) -> None:
        self._sources = sources

    def is_mirrored(self, state: KeyValueState, realm: str, name: str) -> bool:
        """Return whether a source that is still in use covers the entry."""
        if self._source_of(realm, name) is not None:
            return True
        prefix = decode_record(state.keys.get(record_key(realm, name))).prefix
        return bool(prefix) and leader_of(state.keys, election_name(realm, prefix)) is not None

    def is_under_read_only_source(self, realm: str, name: str) -> bool:
        """Return whether a source of this node can make the entry read-only at any time."""
        source = self._source_of(realm, name)
        return source is not None and not source.writable

    def is_read_only(self, state: KeyValueState, realm: str, name: str) -> bool:
        """Return whether the entry comes from a read-only source."""
        pair = state.keys.get(record_key(realm, name))
        if pair is None or not self.is_mirrored(state, realm, name):
            return False
        source = self._source_of(realm, name)
        is_writable = decode_record(pair).is_writable if source is None else source.writable
        return not is_writable

    def check_change(self, state: KeyValueState, realm: str, name: str) -> None:
        """Raise ``Denied`` if the entry comes from a read-only source."""
        if self.is_read_only(state, realm, name):
            raise Denied(f"{name} comes from a read-only source; change it there, or make the source writable")

    def check_name(self, state: KeyValueState, realm: str, name: str) -> None:
        """Raise ``BadName`` if the entry would need a new document, and its name cannot become a path."""
        source = self._source_of(realm, name)
        if source is None or not source.writable or is_portable(name.removeprefix(f"{source.prefix}.")):
            return
        if not decode_record(state.keys.get(record_key(realm, name))).path:
            raise BadName(f"{name!r}: {PORTABLE_NAMES}")

    def writable_source_of(self, realm: str, name: str) -> ConfigSource | None:
        """Return the source of this node to which the entry is written, if there is one."""
        source = self._source_of(realm, name)
        return source if source is not None and source.writable else None

    def _source_of(self, realm: str, name: str) -> ConfigSource | None:
        return next((source for source in self._sources if source.covers(realm, name)), None)
