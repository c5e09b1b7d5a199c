"""Runs ``python -m relay.test.interop``."""

import sys

from relay.test.interop.run import main

sys.exit(main())
