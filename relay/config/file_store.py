"""The configuration of the store for files."""

from __future__ import annotations

from typing import Annotated

from msgspec import Meta

from relay.config.types import Count, Positive, PositiveSeconds, Section


class FileStore(Section, frozen=True, kw_only=True):
    """Files that wait in the data directory for users who are away: docs/files.md."""

    bytes_max: Annotated[Positive, Meta(description="size of all files together")] = 10_737_418_240
    user_bytes_max: Annotated[
        Positive, Meta(description="size of the files that one user has sent; sessions without a user share it")
    ] = 1_073_741_824
    files_max: Annotated[Positive, Meta(description="files, unfinished ones too")] = 10_000
    user_files_max: Annotated[Positive, Meta(description="files that one user has sent")] = 100
    free_bytes_min: Annotated[Count, Meta(description="room on the disk that files leave for everything else")] = (
        268_435_456
    )
    keep_s_max: Annotated[
        PositiveSeconds, Meta(description="a file is deleted this long after it arrived, unless its sender says less")
    ] = 604_800.0
    unfinished_s: Annotated[
        PositiveSeconds, Meta(description="an unfinished file is deleted this long after it was last continued")
    ] = 86_400.0
    uploads_max: Annotated[Positive, Meta(description="files that arrive at once; further senders wait")] = 256
