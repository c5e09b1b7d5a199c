"""Settings for stored files: the ``files`` section."""

from typing import Annotated, Final

from msgspec import Meta

from relay.config._markers import ADVANCED, LIVE, OUTPUT_PATH, private_entries
from relay.config.types import Count, Positive, PositiveSeconds, Section

UPLOAD_FILES: Final = ("[0-9a-f]" * 16, "[0-9a-f]" * 16 + ".json")
"""Glob patterns for the names of a stored file and of its metadata."""


class FileStore(Section, frozen=True, kw_only=True):
    """Stores files for users who are offline. See docs/guides/files.md."""

    directory: Annotated[
        str,
        Meta(description="a directory that all nodes share, on a shared volume; empty: `files` in the data directory"),
        OUTPUT_PATH,
        private_entries(*UPLOAD_FILES),
    ] = ""
    bytes_max: Annotated[Positive, Meta(description="total size of all files"), LIVE] = 10_737_418_240
    user_bytes_max: Annotated[
        Positive, Meta(description="size of the files that one user has sent; sessions without a user share it"), LIVE
    ] = 1_073_741_824
    files_max: Annotated[Positive, Meta(description="number of files, including incomplete ones"), LIVE] = 10_000
    user_files_max: Annotated[Positive, Meta(description="files that one user has sent"), LIVE] = 100
    free_bytes_min: Annotated[Count, Meta(description="free disk space that uploads must leave"), LIVE] = 268_435_456
    keep_s_max: Annotated[
        PositiveSeconds,
        Meta(description="a file is deleted this long after its upload, unless the sender asks for less"),
        LIVE,
    ] = 604_800.0
    unfinished_s: Annotated[
        PositiveSeconds,
        Meta(description="an incomplete upload is deleted after this long without progress"),
        LIVE,
        ADVANCED,
    ] = 86_400.0
    uploads_max: Annotated[Positive, Meta(description="concurrent uploads; further senders wait"), LIVE, ADVANCED] = 256
