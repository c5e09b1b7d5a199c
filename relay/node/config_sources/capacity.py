"""How much clients may write to a source.

A source that exceeds the limits of its reader stops as a whole. Clients must therefore stay some way below them, which
also leaves room for the operator's own edits. ``$config.put`` checks the entries, so that the client is told. The
mirror checks the documents, because concurrent writes, and nodes that lack the source, can pass that first check.

relay reads up to 1,250 documents, and 5 MiB from a directory, which may hold 10,000 files and subdirectories in all.
From a registry, it reads a sixteenth more than ``registry.answer_bytes_max``, plus 160 kB, counted in base64. Clients
can still delete entries of a writable source that exceeds these limits.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Final

import attrs

from relay.config.config_sources import ConfigSource
from relay.config.registry import Registry
from relay.errors import Full

WRITTEN_DOCUMENTS_MAX: Final = 1000
WRITTEN_BYTES_MAX: Final = 4_194_304
KEY_OVERHEAD_BYTES: Final = 160
"""An upper bound for the suffix, revisions and field names that etcd or Consul sends with each key."""


def readable_bytes_max(registry: Registry) -> int:
    """Return the largest answer that is read from a registry with sources. It exceeds what clients can cause."""
    room_for_edits = registry.answer_bytes_max // 16
    return registry.answer_bytes_max + room_for_edits + KEY_OVERHEAD_BYTES * WRITTEN_DOCUMENTS_MAX


@attrs.frozen
class Capacity:
    """The room that one source has for clients' documents."""

    section: ConfigSource
    registry: Registry | None

    def check_write(self, sizes: Mapping[str, int], name: str, size: int) -> None:
        """Raise ``Full`` if the document ``name`` cannot have ``size`` bytes. It may always shrink.

        Args:
            sizes: The present size of each document. The names do not include the source's prefix.
        """
        if name in sizes and size <= sizes[name]:
            return
        subject = f"the source of {self.section.prefix}"
        if name not in sizes and len(sizes) >= WRITTEN_DOCUMENTS_MAX:
            raise Full(f"{subject} can hold only {WRITTEN_DOCUMENTS_MAX} documents; delete some")

        wanted = {**sizes, name: size}
        if self.section.directory:
            if sum(wanted.values()) > WRITTEN_BYTES_MAX:
                raise Full(f"{subject} can hold only {WRITTEN_BYTES_MAX} bytes; delete or shorten some documents")
            return

        assert self.registry is not None, "the configuration has been checked"
        if self._encoded_bytes(wanted) > self.registry.answer_bytes_max:
            raise Full(f"{subject} is full; delete or shorten some documents, or raise registry.answer_bytes_max")

    def _encoded_bytes(self, sizes: Mapping[str, int]) -> int:
        """Return the size of the keys and values in the registry's answer, which encodes them as base64."""
        prefix = self.section.registry_prefix
        content_bytes = sum(len(f"{prefix}/{name}".encode(errors="replace")) + size for name, size in sizes.items())
        return content_bytes * 4 // 3
