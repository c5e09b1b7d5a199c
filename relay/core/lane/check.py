"""``python -m relay.core.lane.check`` says whether this installation uses its compiled code; status 1 if not."""

from __future__ import annotations

from relay.core.lane import routes
from relay.wire import plain


def main() -> None:
    """Say it."""
    if plain.take is None or not routes.COMPILED:
        raise SystemExit(
            "relay runs without compiled code: RELAY_PURE is set, or it was installed without a C compiler or Python.h"
        )
    print("relay uses its compiled code")


if __name__ == "__main__":
    main()
