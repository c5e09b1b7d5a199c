"""Runs the test of neighbours in any topology: ``python -m relay.test.campaigns.neighbours [TOPOLOGY ...]``."""

import argparse
import contextlib
import itertools
import sys
import time

from relay.test.support.access.nodes import TOPOLOGIES
from relay.test.support.neighbours.all_at_once import WAIT_CPU_S_MAX, GreedyUser
from relay.test.support.neighbours.holdings import HOLDINGS
from relay.test.support.neighbours.one_realm import USER_HOLDINGS, NewSite
from relay.test.support.neighbours.protocols import PROTOCOLS
from relay.test.support.neighbours.site import Site, checklist_settings


def count_failures(site, check, holdings):
    """Start ``site``, check each of ``holdings``, and print the results."""
    failures = 0
    with contextlib.closing(site):
        site.start()
        for holding in holdings:
            started_s = time.monotonic()
            verdict = "ok"
            try:
                check(site, holding)
            except AssertionError as error:
                failures += 1
                verdict = f"FAILED: {error}"
            print(f"  {holding.name:24} {time.monotonic() - started_s:5.1f} s  {verdict}", flush=True)
    return failures


def count_long_waits():
    """Give all of a user's sessions to each protocol in turn, then to a mixture, and print the longest wait."""
    failures = 0
    mixtures = {protocol.__name__: [protocol] for protocol in PROTOCOLS} | {"all": PROTOCOLS}
    for name, shares_channels in itertools.product(mixtures, (False, True)):
        with contextlib.closing(GreedyUser(mixtures[name], shares_channels)) as user:
            wait_s, step = max((wait_s, step) for step, wait_s in user.run())
        failures += wait_s >= WAIT_CPU_S_MAX
        channels = "shared" if shares_channels else "own"
        print(f"{name:18} {channels:6} channels: {wait_s:.2f} s in {step}", flush=True)
    return failures


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topologies", nargs="*", metavar="TOPOLOGY", help=f"{', '.join(TOPOLOGIES)}; default: all")
    parser.add_argument("--only", action="append", metavar="HOLDING", help="take only this holding")
    parser.add_argument("--one-realm", action="store_true", help="test only the users of one realm")
    parser.add_argument("--all-at-once", action="store_true", help="measure the waits beside one user, by protocol")
    options = parser.parse_args()
    if options.all_at_once:
        return int(bool(count_long_waits()))
    if unknown := set(options.topologies).difference(TOPOLOGIES):
        parser.error(f"{', '.join(unknown)}: choose from {', '.join(TOPOLOGIES)}")

    failures = 0
    for topology in options.topologies or TOPOLOGIES:
        of_users = [each for each in USER_HOLDINGS if not options.only or each.name in options.only]
        if of_users:
            print(f"{topology}, inside the realm of a new project:")
            failures += count_failures(NewSite(topology), NewSite.check, of_users)
        if options.one_realm:
            continue

        holdings = [each for each in HOLDINGS if topology not in each.not_in]
        if options.only:
            holdings = [each for each in holdings if each.name in options.only]
        print(f"{topology}, with the defaults:")
        failures += count_failures(Site(topology, {}), Site.check_with_defaults, holdings)
        with_share = [each for each in holdings if each.has_share]
        if with_share:
            print(f"{topology}, with the checklist's settings:")
            failures += count_failures(Site(topology, checklist_settings()), Site.check, with_share)
    return int(bool(failures))


if __name__ == "__main__":
    sys.exit(main())
