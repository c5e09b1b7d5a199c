"""A preset of the ``faults`` campaign: histories in a Redis Cluster, through a lossy failover and a resharding.

    python -m relay.test.campaigns.redis_cluster [--valkey] [--hang] [--channels 120] [--slots 2000] [--fill 3000]

All options but ``--hang`` are passed on.
"""

import argparse
import sys

from relay.test.campaigns.faults.command import main


def translate(arguments):
    """Return the equivalent arguments of the ``faults`` campaign."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--hang", action="store_true", help="suspend the primary instead of killing it")
    options, others = parser.parse_known_args(arguments)
    failover = "failover-hang" if options.hang else "failover"
    load = ["--channels=120", "--slots=2000", "--fill=3000", "--rate=300"]
    return ["--on=redis-histories", f"--how={failover},reshard", *load, *others]


if __name__ == "__main__":
    sys.exit(main(translate(sys.argv[1:])))
