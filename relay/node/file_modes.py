"""Closes the data files to the machine's other users.

Stored by relay 0.8: files that they can read.
"""

from __future__ import annotations

import stat
from pathlib import Path

from twisted.logger import Logger

from relay.config import Config
from relay.core.auth import revocation_file
from relay.store.key_log import keys_file_name
from relay.util import platforms
from relay.wire.key_groups import DEFAULT_GROUP

log = Logger()


def restrict_data_files(config: Config) -> None:
    """Take others' access from the keys and revocations, with their journals and copies. The group keeps its own."""
    if not platforms.IS_POSIX:
        return
    store_directory = Path(config.data, config.store.file).parent
    paths = [
        *store_directory.glob(f"{keys_file_name(DEFAULT_GROUP)}*"),
        *store_directory.glob(f"{keys_file_name('*')}*"),
        *Path(config.data).glob(f"{revocation_file.FILE}*"),
    ]
    for path in paths:
        try:
            mode = stat.S_IMODE(path.stat().st_mode)
            if mode & stat.S_IRWXO:
                path.chmod(mode & ~stat.S_IRWXO)
        except FileNotFoundError:
            continue  # Another worker has closed the database, which deletes its journal.
        except OSError as error:
            log.warn("other users can read {path} ({error}); run chmod o= on it", path=str(path), error=error.strerror)
