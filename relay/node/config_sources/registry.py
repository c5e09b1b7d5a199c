"""A prefix in etcd or Consul as a source of documents."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from relay.bridges.registries.base import DocumentCatalog
from relay.bridges.registries.http_client import AnswerTooLarge
from relay.errors import Unavailable
from relay.node.config_sources.documents import (
    DOCUMENTS_MAX,
    Attributes,
    Document,
    DocumentError,
    SourceError,
    SourceTooLarge,
)
from relay.util.redaction import redact


class RegistrySource:
    """Each key below the prefix is a document, except Consul's folders and keys with a hidden segment."""

    def __init__(self, catalog: DocumentCatalog, prefix: str) -> None:
        self._catalog = catalog
        self._prefix = prefix.rstrip("/") + "/"

    async def read(self) -> list[Document]:
        """Return all documents."""
        try:
            keys = await self._catalog.read_prefix(self._prefix)
        except AnswerTooLarge:
            raise SourceTooLarge("its documents exceed registry.answer_bytes_max; raise that, or split it") from None
        except Unavailable as error:
            raise SourceError(f"the registry cannot be read: {redact(str(error))}") from None
        if len(keys) > DOCUMENTS_MAX:
            raise SourceTooLarge(f"it has more than {DOCUMENTS_MAX} documents; split it")
        return [Document(key.suffix, key.value, key.version) for key in keys if _is_document(key.suffix)]

    async def read_one(self, path: str) -> Document | None:
        """Return one document, or None if it does not exist."""
        with _for_one_document("read"):
            key = await self._catalog.read_versioned(self._prefix + path)
        return None if key is None else Document(path, key.value, key.version)

    async def is_missing(self, path: str) -> bool:
        """Ask for the key itself. Consul leaves a key that the token may not read out of a list, but refuses this."""
        with _for_one_document("read"):
            return await self._catalog.read(self._prefix + path) is None

    async def read_attributes(self, path: str) -> Attributes | None:
        """Return a key's flags, or None if it does not exist."""
        with _for_one_document("read"):
            key = await self._catalog.read_versioned(self._prefix + path)
        return None if key is None else Attributes(flags=key.flags)

    async def write(self, path: str, data: bytes, previous: Document | None, inherited: Attributes | None) -> bool:
        """Set a key, unless it has changed."""
        version = 0 if previous is None else previous.version
        flags = 0 if inherited is None else inherited.flags
        with _for_one_document("written"):
            return await self._catalog.replace(self._prefix + path, data, version, flags)

    async def delete(self, previous: Document) -> bool:
        """Delete a key, unless it has changed."""
        with _for_one_document("deleted"):
            return await self._catalog.replace(self._prefix + previous.path, None, previous.version)


@contextlib.contextmanager
def _for_one_document(action: str) -> Iterator[None]:
    """Blame a failure on the document, because the registry may refuse only this key."""
    try:
        yield
    except Unavailable as error:
        raise DocumentError(f"it cannot be {action}: {redact(str(error))}") from None


def _is_document(path: str) -> bool:
    return all(segment and not segment.startswith(".") for segment in path.split("/"))
