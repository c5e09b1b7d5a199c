"""A preset of the ``faults`` campaign: a heavy load on a Redis Cluster while nodes and primaries die and slots move.

    python -m relay.test.campaigns.redis_store [--publications N] [--jobs N] [--replacements N] [--failovers N]

Other options, such as ``--valkey``, are passed on.
"""

import argparse
import math
import sys

from relay.test.campaigns.faults.command import main


def translate(arguments):
    """Return the equivalent arguments of the ``faults`` campaign."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--publications", type=int, default=500_000)
    parser.add_argument("--jobs", type=int, default=100_000)
    parser.add_argument("--replacements", type=int, default=30, help="nodes to kill and replace")
    parser.add_argument("--failovers", type=int, default=5, help="primaries to kill")
    parser.add_argument("--slots", type=int, default=2000, help="slots to move")
    parser.add_argument("--workers", type=int, default=1)
    options, others = parser.parse_known_args(arguments)

    overlapping = min(options.replacements, options.failovers)
    faults = ["failover-replace"] * overlapping
    faults += ["replace"] * (options.replacements - overlapping)
    faults += ["failover"] * (options.failovers - overlapping)
    if options.slots:
        faults.append("reshard")
        others.append(f"--slots={options.slots}")
    if not faults:
        parser.error("there is no fault to inject; raise --replacements, --failovers or --slots")
    return [
        "--on=redis-cluster",
        f"--how={','.join(faults)}",
        f"--publications={math.ceil(options.publications / len(faults))}",
        f"--jobs={math.ceil(options.jobs / len(faults))}",
        f"--node-workers={options.workers}",
        "--channels=60",
        "--burst=40",
        "--silent=5",
        "--no-namespaces",
        "--verbose",
        *others,
    ]


if __name__ == "__main__":
    sys.exit(main(translate(sys.argv[1:])))
