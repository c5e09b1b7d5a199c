"""Runs ``python -m relay.test.campaigns.ageing``."""

import sys

from relay.test.campaigns.ageing.campaign import main

if __name__ == "__main__":
    sys.exit(main())
