"""Simulates nodes that found a cluster by discovery, despite partitions, crashes and wrong configurations.

Each seed plays one of the ``SCENES``. These rules hold in all of them:

- All founders that start Raft have agreed on the same data directories, unless the scene isolates two complete sets.
- No node starts Raft under a founder's number with another data directory.
- A data directory announces at most one roster, and Raft starts only after all founders have stored the same one.
- No node that has started Raft is ever shut down by another.
- Every node that is waiting says why.

Run it with ``python -m relay.test.sim.founding --seeds 1-200``, and replay a failing seed with ``--seeds N``.
"""

from __future__ import annotations

import sys
from collections import Counter
from itertools import combinations
from random import Random

from relay.config.cluster import Cluster
from relay.test.sim.hosts import PORT, Host, Network
from relay.test.sim.seeds import main

LOOK_S = 0.5
FAULTS_S = 6.0
SETTLE_S = 20.0
"""Longer than it takes to notice a broken connection, discover the nodes, found a cluster and elect a leader."""
STEP_S = 0.25
MOMENT_S = 0.01
SCENES = ("faults", "hidden_duplicates", "visible_conflict", "wiped_disks", "existing_cluster", "two_clusters")


class World:
    """One run. ``run`` returns the violations."""

    def __init__(self, seed):
        self.scene = SCENES[seed % len(SCENES)]
        self.dice = Random(seed)
        self.network = Network(self.dice, self._has_begun)
        self.size = self.dice.choice((2, 3, 3, 3, 5))
        self.counts = Counter()
        self.violations = []
        self._clusters = []  # for each cluster, its founders' incarnations by number
        self._clusters_max = 1
        self._announced = {}  # the roster that each incarnation has announced
        self._begun = set()  # the incarnations that have started Raft

    def run(self):
        getattr(self, self.scene)()
        self.counts[f"runs with {self.scene.replace('_', ' ')}"] += 1
        self.counts["clusters founded"] += len(self._clusters)
        return [f"{self.scene}: {violation}" for violation in self.violations]

    # --- scenes ---------------------------------------------------------------------------------------------------

    def faults(self):
        """A correct configuration leads to one cluster, which also survives a restart at new addresses."""
        hosts = self.start_hosts(range(1, self.size + self.dice.choice((1, 2))))
        self.inject_faults(hosts)
        self.expect_cluster(hosts)

        for host in hosts:
            host.crash()
            host.ip = self.network.new_ip()
        self.expect_cluster(hosts)

    def hidden_duplicates(self):
        """Some numbers are used twice. Whenever a node pledges, partitions bring another complete set together."""
        originals = self.start_hosts(range(1, self.size + 1))
        doubled = self.dice.sample(originals, self.dice.randint(1, self.size - 1))
        twins = self.start_hosts(host.config.node for host in doubled)
        hosts = originals + twins
        for _ in range(2 * len(hosts)):
            together = list({host.config.node: host for host in self.dice.sample(hosts, len(hosts))}.values())
            self.network.cuts.clear()
            self.network.separate([host for host in hosts if host not in together], hosts)
            for host in hosts:
                host.crash()
            self.wait_for_pledge(hosts)
        self.inject_faults(hosts)

    def visible_conflict(self):
        """Nothing is founded while a duplicate number or another size is in sight, but soon after it has gone."""
        numbers = range(1, self.size + 1)
        if self.dice.random() < 0.5:
            intruders = self.start_hosts(self.dice.sample(numbers, self.dice.randint(1, self.size)), within_s=0)
            expected = "two nodes have the number"
        else:
            intruders = self.start_hosts([self.size + 1], size=self.size + self.dice.choice((1, 2)), within_s=0)
            expected = "cluster.size"
        hosts = self.start_hosts(numbers, within_s=self.dice.choice((0, LOOK_S / 2)))
        self.pass_time(FAULTS_S)
        for host in hosts + intruders:
            if host.service is None or expected not in host.service.founding.trouble:
                self.violations.append(f"{host} does not wait because of the conflict")

        for host in intruders:
            host.kill()
        self.expect_cluster(hosts)

    def wiped_disks(self):
        """All founders but one may lose their disks, before, while or after they found the cluster."""
        hosts = self.start_hosts(range(1, self.size + 2))
        victims = self.dice.sample(hosts[: self.size], self.dice.randint(1, self.size - 1))
        self.pass_time(self.dice.uniform(1, 4))
        for host in victims:
            host.kill()
            host.wipe()
            host.start(self.dice.random())
        self.inject_faults(hosts)
        self.pass_time(FAULTS_S)

    def existing_cluster(self):
        """A complete set of empty nodes meets a running cluster, and is later restarted out of its reach."""
        hosts = self.start_hosts(range(1, self.size + 1))
        self.expect_cluster(hosts)
        if self.dice.random() < 0.5:
            for host in hosts:
                host.accept_delay_s = 2.5

        size = self.dice.randint(2, self.size + 1)
        newcomers = self.start_hosts(range(1, max(size, self.size) + 1), size=size)
        self.pass_time(FAULTS_S)
        for host in newcomers:
            if "has met a running cluster" not in host.refusal:
                self.violations.append(f"{host} is still running, although it has met a cluster")

        self.network.separate(hosts, newcomers)
        for host in newcomers:
            host.start()
        self.pass_time(FAULTS_S)

    def two_clusters(self):
        """Two complete sets found clusters in isolation. They stay apart, even if two nodes swap addresses."""
        self._clusters_max = 2
        first = self.start_hosts(range(1, self.size + 1))
        second = self.start_hosts([*range(1, self.size + 1), self.size + 1])
        self.network.separate(first, second)
        self.expect_cluster(first)
        self.expect_cluster(second)

        self.network.cuts.clear()
        first[0].crash()
        second[0].crash()
        first[0].ip, second[0].ip = second[0].ip, first[0].ip
        self.pass_time(FAULTS_S / 2)
        for hosts in (first, second):
            self.expect_cluster(hosts)
            for host in hosts:
                if host.service is not None and "another cluster" not in host.service.founding.trouble:
                    self.violations.append(f"{host} does not report the other cluster")

    # --- steps ----------------------------------------------------------------------------------------------------

    def start_hosts(self, numbers, size=0, within_s=None):
        """Start a node for each number. By default, they start either all at once or within two seconds."""
        if within_s is None:
            within_s = self.dice.choice((0, 0, 2))
        hosts = []
        for number in numbers:
            config = Cluster(node=number, size=size or self.size, listen=f"tcp:{PORT}", find=("sim",), look_s=LOOK_S)
            host = Host(self.network, config)
            host.start(self.dice.uniform(0, within_s))
            hosts.append(host)
        return hosts

    def inject_faults(self, hosts):
        """Cut random links and crash random nodes for a while, and then repair everything."""
        for host in hosts:
            host.crash_chance = self.dice.choice((0, 0.3))
        ends_s = self.network.schedule.now_s + FAULTS_S
        while self.network.schedule.now_s < ends_s:
            share = self.dice.choice((0, 0, 0.2, 0.5))
            self.network.cuts = {frozenset(pair) for pair in combinations(hosts, 2) if self.dice.random() < share}
            self.counts["cut links"] += len(self.network.cuts)
            self.pass_time(self.dice.uniform(0.2, 3))
            if self.dice.random() < 0.5:
                self.dice.choice(hosts).crash()
                self.counts["crashes"] += 1

        self.network.cuts.clear()
        for host in hosts:
            host.crash_chance = 0

    def pass_time(self, duration_s):
        ends_s = self.network.schedule.now_s + duration_s
        while self.network.schedule.now_s < ends_s:
            self.network.run(min(STEP_S, duration_s))
            self._check_hosts()

    def wait_for_pledge(self, hosts):
        """Pass time until just after the next node has pledged, if one does."""
        rosters = [host.identity_file.roster for host in hosts]
        for _ in range(int(FAULTS_S / MOMENT_S)):
            self.pass_time(MOMENT_S)
            if rosters != [host.identity_file.roster for host in hosts]:
                self.counts["pledges interrupted"] += 1
                self.pass_time(self.dice.choice((0, 0, LOOK_S)))
                return

    def expect_cluster(self, hosts):
        """Wait until all of ``hosts`` are linked, and their founders follow one leader."""
        for _ in range(int(SETTLE_S / STEP_S)):
            self.pass_time(STEP_S)
            leaders = {host.leader for host in hosts if host.config.node <= self.size}
            if len(leaders) == 1 and 0 not in leaders and all(_is_linked(host, hosts) for host in hosts):
                return
        self.violations.append(f"{hosts} do not form a cluster")

    # --- invariants -----------------------------------------------------------------------------------------------

    def _has_begun(self, host):
        identity = host.identity_file
        is_restart = identity.incarnation in self._begun
        self._begun.add(identity.incarnation)
        if is_restart or identity.node not in identity.founders:
            return

        known = identity.peer_incarnations | {identity.node: identity.incarnation}
        founders = {node: known.get(node) for node in identity.founders}
        if founders not in self._clusters:
            self._clusters.append(founders)
        if len(self._clusters) > self._clusters_max:
            self.violations.append(f"{host} has founded a second cluster")
        for other in self.network.hosts:
            stored = other.identity_file
            if stored.incarnation in founders.values() and stored.roster != identity.roster:
                self.violations.append(f"{host} has started Raft without the pledge of {other}")

    def _check_hosts(self):
        for host in self.network.hosts:
            service = host.service
            if host.refusal and host.identity_file.incarnation in self._begun:
                self.violations.append(f"{host} was in the cluster, but shut down: {host.refusal}")
            roster = "" if service is None else service.identity.roster
            if roster and self._announced.setdefault(service.identity.incarnation, roster) != roster:
                self.violations.append(f"{host} has announced two rosters")
            if service is not None and service.groups is None and not service.founding.trouble:
                self.violations.append(f"{host} waits without saying why")


def _is_linked(host, hosts):
    if host.service is None:
        return False
    others = {other.config.node for other in hosts if other is not host}
    return host.service.transport.connected_nodes() == others == host.service.message_links.connected_nodes()


if __name__ == "__main__":
    sys.exit(main("founding", __doc__, "1-200"))
