"""Runs the fault campaign."""

import sys

from relay.test.campaigns.faults.command import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
