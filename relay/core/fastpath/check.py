"""Reports whether this installation uses the C extensions.

Run it as ``python -m relay.core.fastpath.check``. The exit status is 1 if they are not in use.
"""

from __future__ import annotations

from typing import Final

from relay.core.fastpath import route_cache
from relay.wire import speedups

WITHOUT_EXTENSION: Final = (
    "relay runs without compiled code, and is several times slower: RELAY_PURE is set, or it was installed without a "
    "C compiler or Python.h"
)


def main() -> None:
    """Print a confirmation, or exit with an explanation if the C extensions are not in use."""
    if speedups.take is None or not route_cache.COMPILED:
        raise SystemExit(WITHOUT_EXTENSION)
    print("relay uses its compiled code")


if __name__ == "__main__":
    main()
