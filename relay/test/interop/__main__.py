"""Runs ``python -m relay.test.interop``."""

import sys

from relay.test.interop.run import main

if __name__ == "__main__":
    sys.exit(main())
