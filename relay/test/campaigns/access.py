"""Compares nodes with the model of access: ``python -m relay.test.campaigns.access [TOPOLOGY...]``."""

import argparse
import contextlib
import sys
import time
from collections import Counter

from relay.test.support.access.comparison import Disagreement, Search, run
from relay.test.support.access.connect_proxy import ProxyMachine, ProxyNodes
from relay.test.support.access.detours import DetourMachine, DetourNodes
from relay.test.support.access.discovery import DiscoveryMachine, DiscoveryNodes
from relay.test.support.access.guests import GuestMachine, GuestNodes
from relay.test.support.access.jobs import JobMachine, JobNodes
from relay.test.support.access.keys import KeyMachine, KeyNodes
from relay.test.support.access.machine import OperatorMachine, RestartMachine
from relay.test.support.access.memberships import MembershipMachine, MembershipNodes
from relay.test.support.access.nodes import TOPOLOGIES, ChannelNodes
from relay.test.support.access.outboxes import OutboxMachine, OutboxNodes
from relay.test.support.access.providers import ProviderMachine, ProviderNodes
from relay.test.support.access.revocations import RevocationMachine, RevocationNodes
from relay.test.support.access.rooms import RoomMachine, RoomNodes
from relay.test.support.access.sites.machine import ImportedSiteMachine, SiteMachine
from relay.test.support.access.sites.nodes import SiteNodes
from relay.test.support.access.sites.operations import ImportedOperationMachine, OperationMachine
from relay.test.support.access.sites.operator_clients import OperatedNodes
from relay.test.support.access.strategies import HOOKS
from relay.test.support.access.tunnels import TunnelMachine, TunnelNodes
from relay.test.support.polling import TIMEOUT_S

OPERATION_MACHINES = (OperationMachine, ImportedOperationMachine)


def parse_arguments():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("topologies", nargs="*", help=f"by default all: {', '.join(TOPOLOGIES)}")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--examples", type=int, default=50, help="examples for each set of hooks")
    parser.add_argument("--restarts", type=int, default=5, help="further examples for each set, with a restart")
    parser.add_argument("--sites", type=int, default=100, help="examples with a hand-written site")
    parser.add_argument("--imports", type=int, default=50, help="examples with an imported Crossbar.io file")
    parser.add_argument("--keys", type=int, default=20, help="examples with keys and key groups")
    parser.add_argument("--guests", type=int, default=3, help="examples with guests beside a plugin")
    parser.add_argument("--memberships", type=int, default=5, help="examples with memberships across restarts")
    parser.add_argument("--proxies", type=int, default=5, help="examples with a connect proxy's channels")
    parser.add_argument("--jobs", type=int, default=10, help="examples with tracked jobs")
    parser.add_argument("--rooms", type=int, default=3, help="examples with game rooms and their seats")
    parser.add_argument("--tunnels", type=int, default=10, help="examples with the passwords of tunnels")
    parser.add_argument("--discovery", type=int, default=5, help="examples with lookups of services and workers")
    parser.add_argument("--providers", type=int, default=5, help="examples with rivals for one procedure")
    parser.add_argument("--detours", type=int, default=3, help="examples with ways around a guard")
    parser.add_argument("--revocations", type=int, default=1, help="examples with revocations and restarts")
    parser.add_argument("--outboxes", type=int, default=2, help="examples with the rows of an outbox")
    parser.add_argument("--operations", type=int, default=10, help="examples of each kind of site with operators")
    parser.add_argument("--steps", type=int, default=30, help="steps in an example")
    parser.add_argument("--patience", type=float, default=TIMEOUT_S, help="seconds to wait for a delivery or a close")
    parser.add_argument("--python", default=sys.executable, help="run the nodes from this interpreter's installation")
    on_failure = parser.add_mutually_exclusive_group()
    on_failure.add_argument("--shrink", action="store_true", help="simplify the first disagreement")
    on_failure.add_argument("--keep-going", action="store_true", help="report every kind of disagreement")
    arguments = parser.parse_args()
    if not set(arguments.topologies) <= set(TOPOLOGIES):
        parser.error(f"choose from {', '.join(TOPOLOGIES)}")
    return arguments


def plan_runs(topology, arguments):
    """Return the machines to run on each kind of nodes, with their numbers of examples and their arguments."""
    by_hooks = ((OperatorMachine, arguments.examples), (RestartMachine, arguments.restarts))
    plan = {
        ChannelNodes: [(machine, examples, hooks) for hooks in HOOKS for machine, examples in by_hooks],
        SiteNodes: [(SiteMachine, arguments.sites), (ImportedSiteMachine, arguments.imports)],
        KeyNodes: [(KeyMachine, arguments.keys)],
        GuestNodes: [(GuestMachine, arguments.guests)],
        JobNodes: [(JobMachine, arguments.jobs)],
        RoomNodes: [(RoomMachine, arguments.rooms)],
        TunnelNodes: [(TunnelMachine, arguments.tunnels)],
        DiscoveryNodes: [(DiscoveryMachine, arguments.discovery)],
        ProviderNodes: [(ProviderMachine, arguments.providers)],
        DetourNodes: [(DetourMachine, arguments.detours)],
        RevocationNodes: [(RevocationMachine, arguments.revocations)],
        OutboxNodes: [(OutboxMachine, arguments.outboxes)],
        OperatedNodes: [(machine, arguments.operations) for machine in OPERATION_MACHINES],
    }
    if topology == "one":
        plan[MembershipNodes] = [(MembershipMachine, arguments.memberships)]
        plan[ProxyNodes] = [(ProxyMachine, arguments.proxies)]
    return plan


def search_topology(topology, arguments):
    """Search one topology, print the results, and return whether it agreed with the model."""
    started = time.monotonic()
    findings = {}
    counts = Counter()
    options = {"seed": arguments.seed, "steps": arguments.steps, "shrink": arguments.shrink}
    try:
        for create_nodes, runs in plan_runs(topology, arguments).items():
            with contextlib.closing(create_nodes(topology, arguments.python)) as nodes:
                collected = findings if arguments.keep_going else None
                search = Search(nodes, arguments.patience, counts, collected)
                for machine, examples, *hooks in runs:
                    run(machine, search, *hooks, examples=examples, **options)
    except Disagreement as disagreement:
        findings[disagreement.args[0]] = disagreement
    finally:
        for disagreement in findings.values():
            print(disagreement, end="\n\n")
    for (question, answer), count in sorted(counts.items()):
        print(f"{question:40} {answer:10} {count:7}")
    print(f"{topology}: {len(findings)} kinds of disagreement in {time.monotonic() - started:.0f} s", flush=True)
    return not findings


def main():
    arguments = parse_arguments()
    results = [search_topology(topology, arguments) for topology in arguments.topologies or TOPOLOGIES]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
