"""Compares the documents of a source with their entries, and copies what has changed.

``$config`` writes only to the store, so a client's change does not wait for the source, and survives its outage. An
entry's ``Record`` says what both sides last agreed on, which shows which of them has changed since. If both have, the
source wins.

An election can briefly have two leaders. That does no harm: each round reads the store *before* the source, and every
write is conditional on what the round has read. A process that resumes after a pause thus cannot write an old version.

If a document was deleted while its entry changed, the entry stays and the document is written again. If a new document
has the name of a client's entry but other content, both stay until one is deleted. An empty YAML or TOML file is not
copied, because ``generate > prices.yaml`` leaves the file empty for a while; a file with only a comment is.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterator
from functools import partial
from typing import Any, Final

import attrs
import msgspec
from msgspec.structs import replace
from twisted.internet.defer import CancelledError
from twisted.logger import Logger

from relay import errors
from relay.config.config_sources import ConfigSource
from relay.config.loader.parsers import decode_text
from relay.keys.kv.commands import Compare, Delete, Pair, Put, Step, Txn
from relay.keys.kv_client import KeyValueClient
from relay.node.config_sources.app_config import TEXT_LETTERS_MAX, encode_entry, entry_key
from relay.node.config_sources.capacity import Capacity
from relay.node.config_sources.documents import Document, DocumentError, Source, SourceError, SourceTooLarge, path_for
from relay.node.config_sources.records import Content, Record, decode_content, decode_record, record_key
from relay.wire.names import check_name

log = Logger()

SENT_MAX: Final = 16
_PAGE_KEYS: Final = 1000
_PAGE_BYTES: Final = 1 << 30
"""The pages only refer to the store's values, so their size does not matter."""


@attrs.frozen
class _Item:
    """All that one round has read about one name, which does not include the source's prefix."""

    name: str
    documents: tuple[Document, ...]
    entry: Pair | None
    record: Pair | None


@attrs.frozen
class Fault:
    """Why an entry is not mirrored. ``path`` is that of its document, or "" if it has none."""

    path: str
    reason: str


class Mirror:
    """Mirrors one source for as long as this process leads its election.

    Attributes:
        faults: The entries that keep their last good value, by name.
        excess: The limit that keeps a writable source from being read, or "".
    """

    def __init__(
        self,
        section: ConfigSource,
        source: Source,
        capacity: Capacity,
        keys: KeyValueClient,
        in_thread: Callable[..., Awaitable[Any]],
    ) -> None:
        self._section = section
        self._source = source
        self._capacity = capacity
        self._keys = keys
        self._in_thread = in_thread
        self._previous_documents: dict[str, tuple[Document, ...]] | None = None
        self._finished: dict[str, _Item] = {}
        """The items for which nothing can be done until they change."""
        self._sizes: dict[str, int] = {}
        """The size of each document, including this round's writes."""
        self.faults: dict[str, Fault] = {}
        self.excess = ""

    async def run_round(self) -> bool:
        """Copy the changes, and return whether some documents were still changing.

        Raises ``SourceError``, or ``RelayError`` if the store fails.
        """
        await self._keys.read_barrier()
        realm = self._section.realm
        entries = dict(self._pairs_under(entry_key(realm, self._full_name(""))))
        records = dict(self._pairs_under(record_key(realm, self._full_name(""))))

        try:
            all_documents = await self._source.read()
        except SourceTooLarge as error:
            if not self._section.writable:
                raise
            self.excess = str(error)
            self._previous_documents = None
            await self._write_deletions(entries, records)
            return False
        if self.excess:
            self.excess = ""
            self._finished.clear()  # Some were finished without regard to their documents.

        documents: dict[str, tuple[Document, ...]] = {}
        for document in sorted(all_documents, key=lambda document: document.path):
            documents[document.name] = (*documents.get(document.name, ()), document)
        previous_documents, self._previous_documents = self._previous_documents, documents
        if previous_documents is None:
            return True
        if not documents and not self._section.allow_empty:
            if previous_documents:
                return True
            if self._report_vanished_documents(entries, records):
                return False

        names = {*documents, *entries, *records}
        self._finished = {name: item for name, item in self._finished.items() if name in names}
        self.faults = {name: fault for name, fault in self.faults.items() if name in names}
        self._sizes = {name: sum(len(document.data) for document in group) for name, group in documents.items()}
        unlisted_directories = tuple(document.path for document in all_documents if document.path.endswith("/"))
        mirror_item = partial(self._mirror, unlisted_directories=unlisted_directories)
        for name in sorted(names):
            item = _Item(name, documents.get(name, ()), entries.get(name), records.get(name))
            # An editor may truncate or remove a file before it writes it, so a version counts once it is read twice.
            if item.documents == previous_documents.get(name, ()) and item != self._finished.get(name):
                await self._run_or_report(mirror_item, item)
        return documents != previous_documents

    def _report_vanished_documents(self, entries: dict[str, Pair], records: dict[str, Pair]) -> bool:
        """Report the entries that have lost their documents in an empty source, and return whether there are any.

        The source is then probably a volume that is not mounted, or a registry that has lost its data. Nothing may be
        written to it either, because one new document would make all the others count as deleted.
        """
        vanished = []
        for name in sorted(entries.keys() & records.keys()):
            record = decode_record(records[name])
            if record.path and "" not in record.sent:  # Otherwise relay has deleted it, to change its format.
                vanished.append(_Item(name, (), entries[name], records[name]))
        if not vanished:
            return False

        self._finished.clear()  # A fault ends only when its item is mirrored again.
        self.faults = {item.name: self.faults[item.name] for item in vanished if item.name in self.faults}
        for item in vanished:
            self._report(item, "the source has become empty; if that is intended, add a document or set allow_empty")
        return True

    async def _write_deletions(self, entries: dict[str, Pair], records: dict[str, Pair]) -> None:
        """Delete the documents whose entries have been deleted, which can bring the source back within its limits."""
        for name in sorted(records.keys() - entries.keys()):
            item = _Item(name, (), None, records[name])
            if item != self._finished.get(name):
                await self._run_or_report(self._write_deletion, item)

    async def _write_deletion(self, item: _Item) -> None:
        record = decode_record(item.record)
        document = await self._source.read_one(record.path) if record.path else None
        if document is None:
            return
        item = attrs.evolve(item, documents=(document,))
        content = self._content_of_document(item)
        # If the document has changed too, it wins, as in any other round.
        if content is not None and content.digest in (record.digest, *record.sent):
            await self._write_back(item, record, None)

    def _pairs_under(self, prefix: str) -> Iterator[tuple[str, Pair]]:
        start = ""
        while True:
            pairs, start = self._keys.range(prefix, start, None, _PAGE_KEYS, _PAGE_BYTES)
            yield from ((pair.key.removeprefix(prefix), pair) for pair in pairs)
            if not start:
                return

    async def _run_or_report(self, step: Callable[[_Item], Awaitable[None]], item: _Item) -> None:
        """Run ``step``, and keep a failure that concerns only this item from stopping the others."""
        self._finished.pop(item.name, None)
        try:
            await step(item)
        except errors.BadBody as error:
            self._finished[item.name] = item
            self._report(item, str(error))
        except (DocumentError, errors.Full, errors.LimitExceeded) as error:
            self._report(item, str(error))
        except SourceError, errors.RelayError, CancelledError:
            raise
        except Exception:  # noqa: BLE001 - it is logged, and a bug in one item must not stop the others
            log.failure("mirroring {name!r} failed", name=self._full_name(item.name))
            self._finished[item.name] = item
            self._report(item, "mirroring it has failed unexpectedly; change or delete it to try again")
        else:
            self.faults.pop(item.name, None)

    def _report(self, item: _Item, reason: str) -> None:
        fault = Fault(item.documents[0].path if item.documents else "", reason)
        if fault != self.faults.get(item.name):
            subject = fault.path or self._full_name(item.name)
            log.error("{subject!r} is not mirrored: {reason}", subject=subject, reason=reason)
        self.faults[item.name] = fault

    async def _mirror(self, item: _Item, unlisted_directories: tuple[str, ...]) -> None:
        """Take the one step that brings a document and its entry closer. The next round takes any further step."""
        record = replace(decode_record(item.record), prefix=self._section.prefix, is_writable=self._section.writable)
        if record.path.startswith(unlisted_directories):
            return  # Its document may still be there, so both the entry and any change by a client must wait.
        document = self._content_of_document(item)
        entry = None if item.entry is None else decode_content(item.entry)
        document_digest = "" if document is None else document.digest
        entry_digest = "" if entry is None else entry.digest

        if document_digest == entry_digest:
            await self._finish(item, _agreed(record, item, entry_digest))
            return
        if item.record is None and document is not None and entry is not None:
            raise DocumentError(f"a client has stored another {self._full_name(item.name)}; delete one of the two")

        has_source_changed = document_digest not in (record.digest if record.path else "", *record.sent)
        has_entry_changed = entry_digest != record.digest or bool(record.sent)
        if self._section.writable and not has_source_changed:
            if has_entry_changed:
                await self._write_back(item, record, entry)
            else:
                await self._finish(item, record)
        elif document is not None:
            self._reject_emptied_file(document, entry)
            await self._import(item, record, document, has_entry_changed)
        else:
            await self._follow_deletion(item, record, has_entry_changed)

    def _content_of_document(self, item: _Item) -> Content | None:
        """Return the content of the item's document, or None if it has none. Raises ``BadBody``."""
        if not item.documents:
            return None
        document, *others = item.documents
        if others:
            raise errors.BadBody(f"{others[0].path!r} would have the same name; remove one of the two")
        if document.error:
            raise errors.BadBody(document.error)
        try:
            check_name(f"config.{self._full_name(item.name)}")
            text = decode_text(document.data, "its text")
        except (errors.BadName, errors.ConfigError) as error:
            raise errors.BadBody(str(error)) from None
        if len(text) > TEXT_LETTERS_MAX:
            raise errors.BadBody(f"it has more than {TEXT_LETTERS_MAX} characters; split it")
        return Content(document.format, text)

    def _reject_emptied_file(self, document: Content, entry: Content | None) -> None:
        """Raise ``BadBody`` for a file that has become empty, as ``generate > prices.yaml`` leaves it for a while.

        An empty JSON or XML document is malformed anyway, and an empty text is an ordinary value.
        """
        is_emptied = not document.text.strip() and entry is not None and bool(entry.text.strip())
        if is_emptied and self._section.directory and document.format in ("yaml", "toml"):
            raise errors.BadBody("it has become empty; if that is intended, write a comment in it, or delete it")

    async def _import(self, item: _Item, record: Record, document: Content, has_entry_changed: bool) -> None:
        value = await self._in_thread(encode_entry, document.text, document.format, item.entry, quotes_text=False)
        record = replace(record, is_created=record.is_created or item.entry is None)
        is_stored = await self._store(item, _agreed(record, item, document.digest), Put(self._entry_key(item), value))
        if is_stored and has_entry_changed:
            log.warn("the source's version of {name!r} has replaced a client's", name=self._full_name(item.name))

    async def _follow_deletion(self, item: _Item, record: Record, has_entry_changed: bool) -> None:
        if record.path and not await self._source.is_missing(record.path):
            raise DocumentError(f"{record.path!r} still exists, but is no longer among the source's documents")
        is_writable = self._section.writable
        if record.is_created and not (is_writable and has_entry_changed):
            await self._store(item, None, Delete(self._entry_key(item)))
        elif is_writable:
            # Without a record, the entry would count as new, and its document would come back at once.
            await self._store(item, replace(record, path="", is_created=False, sent=()))
        else:
            await self._finish(item, None)

    async def _write_back(self, item: _Item, record: Record, entry: Content | None) -> None:
        previous = item.documents[0] if item.documents else None
        path = ""
        if entry is not None:
            path = path_for(item.name, entry.format, record.path if previous is None else previous.path)
        # A new format needs a new suffix. The old document goes first, because two would conflict.
        must_delete = previous is not None and previous.path != path
        digest = "" if entry is None or must_delete else entry.digest
        if entry is not None:
            size = len(entry.text.encode())
            self._capacity.check_write(self._sizes, item.name, size)
            self._sizes[item.name] = max(size, self._sizes.get(item.name, 0))  # The write may fail.
        if digest not in record.sent:
            record = replace(record, sent=(*record.sent[1 - SENT_MAX :], digest))
        if previous is not None and must_delete and entry is not None:
            record = replace(record, inherited=await self._source.read_attributes(previous.path))
        if not await self._store(item, record):
            return

        if previous is not None and must_delete:
            await self._source.delete(previous)
        elif entry is not None and await self._source.write(path, entry.text.encode(), previous, record.inherited):
            # Say so at once, or a change that somebody makes to the document now might be taken for its old state.
            key = record_key(self._section.realm, self._full_name(item.name))
            written = Put(key, msgspec.json.encode(replace(record, path=path, digest=digest, sent=(), inherited=None)))
            await self._keys.execute(Txn((written,), (Compare(key, "value", "=", msgspec.json.encode(record)),)))

    async def _finish(self, item: _Item, record: Record | None) -> None:
        if await self._store(item, record):
            self._finished[item.name] = item

    async def _store(self, item: _Item, record: Record | None, *steps: Step) -> bool:
        """Replace or delete the item's record, and run ``steps``. Return False if the entry or record has changed."""
        key = record_key(self._section.realm, self._full_name(item.name))
        value = None if record is None else msgspec.json.encode(record)
        if value != (None if item.record is None else item.record.value):
            steps += (Delete(key) if value is None else Put(key, value),)
        if not steps:
            return True

        unchanged = (_is_unchanged(self._entry_key(item), item.entry), _is_unchanged(key, item.record))
        result = await self._keys.execute(Txn(steps, unchanged))
        return result.succeeded

    def _entry_key(self, item: _Item) -> str:
        return entry_key(self._section.realm, self._full_name(item.name))

    def _full_name(self, name: str) -> str:
        return f"{self._section.prefix}.{name}"


def _agreed(record: Record, item: _Item, digest: str) -> Record | None:
    """Return the record for a document and an entry that both have ``digest``, or None if neither exists."""
    return replace(record, path=item.documents[0].path, digest=digest, sent=(), inherited=None) if digest else None


def _is_unchanged(key: str, pair: Pair | None) -> Compare:
    return Compare(key, "mod", "=", 0 if pair is None else pair.mod_revision)
