"""Entry point for ``python -m relay.test.sim`` (see ``command``). Installs any mutant before importing the rest."""

from __future__ import annotations

import sys


def _planted() -> str:
    return sys.argv[sys.argv.index("--plant") + 1] if "--plant" in sys.argv[:-1] else ""


if __name__ == "__main__":
    if _planted():
        from relay.test.sim.loader import plant

        plant(_planted())
    from relay.test.sim.command import main

    sys.exit(main(sys.argv[1:]))
