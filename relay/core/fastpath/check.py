"""``python -m relay.core.fastpath.check`` says whether this installation uses its compiled code; status 1 if not."""

from __future__ import annotations

from relay.core.fastpath import route_cache
from relay.wire import speedups


def main() -> None:
    """Say it."""
    if speedups.take is None or not route_cache.COMPILED:
        raise SystemExit(
            "relay runs without compiled code: RELAY_PURE is set, or it was installed without a C compiler or Python.h"
        )
    print("relay uses its compiled code")


if __name__ == "__main__":
    main()
