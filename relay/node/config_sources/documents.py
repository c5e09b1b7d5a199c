"""The interface of a source, and the mapping between the paths of its documents and the names of entries."""

from __future__ import annotations

import posixpath
import re
from typing import Final, Literal, Protocol

import attrs
import msgspec

from relay.util.platforms import FilePermissions

Format = Literal["json", "yaml", "toml", "xml", "text"]

DOCUMENTS_MAX: Final = 1250
"""The most that are read. Clients may write fewer; see ``relay.node.config_sources.capacity``."""
SUFFIXES: Final[dict[Format, str]] = {"json": ".json", "yaml": ".yaml", "toml": ".toml", "xml": ".xml", "text": ".txt"}
FORMATS: Final[dict[str, Format]] = {suffix: name for name, suffix in SUFFIXES.items()}
FORMATS[".yml"] = "yaml"
PORTABLE_NAMES: Final = "a writable source takes only names of letters, digits, - and _, separated by single dots"

_PORTABLE_NAME: Final = re.compile(r"[\w-]+(\.[\w-]+)*")
_WINDOWS_DEVICE: Final = re.compile(r"(con|prn|aux|nul|com\w|lpt\w)(\..*)?", re.IGNORECASE)


@attrs.frozen
class Document:
    """A file or a key, as it was read.

    Attributes:
        path: Its location within the source, with ``/`` as the separator. A path that ends in ``/`` stands for a
            subdirectory that could not be listed.
        version: A registry's number for this version of the key.
        error: Why it could not be read, or "".
    """

    path: str
    data: bytes = attrs.field(default=b"", repr=False)
    version: int = 0
    error: str = ""

    @property
    def format(self) -> Format:
        """The format that its suffix stands for. Without a known suffix, it is text."""
        return FORMATS.get(posixpath.splitext(self.path)[1].lower(), "text")

    @property
    def name(self) -> str:
        """The name of its entry, without the source's prefix."""
        stem, suffix = posixpath.splitext(self.path)
        return (stem if suffix.lower() in FORMATS else self.path).replace("/", ".")


class Attributes(msgspec.Struct, frozen=True, omit_defaults=True):
    """What a document keeps when its format changes: a file's permissions, or the flags of a key in Consul."""

    permissions: FilePermissions | None = None
    flags: int = 0


class Source(Protocol):
    """Holds documents. Each method raises ``SourceError`` if the source as a whole cannot be used."""

    async def read(self) -> list[Document]:
        """Return all documents. Raises ``SourceTooLarge`` if they exceed a limit."""

    async def read_one(self, path: str) -> Document | None:
        """Return one document, or None if it does not exist. This works even if the source is too large."""

    async def is_missing(self, path: str) -> bool:
        """Confirm that a document which ``read`` did not return is gone, and not merely hidden from relay."""

    async def read_attributes(self, path: str) -> Attributes | None:
        """Return a document's attributes, or None if it does not exist."""

    async def write(self, path: str, data: bytes, previous: Document | None, inherited: Attributes | None) -> bool:
        """Store a document unless it has changed since it was read as ``previous``, and return whether it was stored.

        A new document gets the ``inherited`` attributes. Raises ``DocumentError`` if the source refuses this document.
        """

    async def delete(self, previous: Document) -> bool:
        """Delete a document, on the same terms as ``write``."""


class SourceError(Exception):
    """The source cannot be used. The message becomes a problem, so it must not contain secrets or clients' data."""


class SourceTooLarge(SourceError):
    """The source cannot be read as a whole, but single documents can still be read and deleted."""


class DocumentError(Exception):
    """One document cannot be mirrored. The message gives the cause and the remedy, and is for the log."""


def is_portable(name: str) -> bool:
    """Return whether ``name`` is safe as the name of a file or key. Such a name cannot leave its directory."""
    return _PORTABLE_NAME.fullmatch(name) is not None and _WINDOWS_DEVICE.fullmatch(name) is None


def path_for(name: str, text_format: Format, previous_path: str) -> str:
    """Return where to write the entry ``name``, whose document was last at ``previous_path``, or nowhere.

    Raises ``DocumentError`` if the name cannot become a path.
    """
    if not previous_path:
        if not is_portable(name):
            raise DocumentError(PORTABLE_NAMES)
        return name + SUFFIXES[text_format]
    if Document(previous_path).format == text_format:
        return previous_path
    stem, suffix = posixpath.splitext(previous_path)
    return (stem if suffix.lower() in FORMATS else previous_path) + SUFFIXES[text_format]
