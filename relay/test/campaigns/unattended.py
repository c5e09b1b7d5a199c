"""Checks that the tunnel guide's machines become reachable again by themselves after any faults. Needs root.

    python -m relay.test.campaigns.unattended [--seed N] [--rounds N]

The seed draws the two NATs and the order in which the programs of ``nat_sites`` start. Each round then draws up to
three overlapping faults. The command exits with status 1 unless every service works within 15 seconds of the end of a
round's last fault. A killed program is started again, as systemd would do, and its start-up counts towards that time.
A program that ends by itself is a failure.
"""

import argparse
import random
import signal
import sys
import time
from contextlib import ExitStack, contextmanager

from relay.test.support.faults.nat_site_probes import Probes
from relay.test.support.faults.nat_sites import HOMES, Sites

RECOVERY_S_MAX = 15.0
WAIT_S = 120.0
TOKEN_LEEWAY_S = 6.0
"""A node accepts a token for five seconds after it has expired."""
DURATIONS_S = (0, 1, 3, 3, 8, 8, 20, 20, 50, 70)
"""The longest outlast the time for which a node keeps tunnels, and for which a conversation waits for a path."""
NAT_KINDS = ("full", "port", "port", "sym")
UNPLUGGED = """
table ip unplugged {
    chain passing { type filter hook forward priority -10; policy drop; }
}
"""


class Campaign:
    """Injects faults into ``sites``. Each fault is a context manager, and lasts as long as its block."""

    def __init__(self, sites, draw):
        self.sites = sites
        self.probes = Probes(sites)
        self._draw = draw

    def start(self, pause_s_max):
        """Start the programs in a random order, and describe it."""
        names = list(self.sites.programs)
        self._draw.shuffle(names)
        for name in names:
            time.sleep(self._draw.uniform(0, pause_s_max))
            self.sites.programs[name].start()
        return "start " + ", ".join(names)

    def inject_faults(self):
        """Run overlapping faults on different machines, end them in a random order, and describe them."""
        draw = self._draw
        machines = draw.sample(["server", *HOMES], draw.randint(1, 3))
        faults = [self._draw_fault(machine) for machine in machines]
        running = [ExitStack() for _ in faults]
        for stack, (fault, subject) in zip(running, faults, strict=True):
            stack.enter_context(fault(subject))

        duration_s = draw.choice(DURATIONS_S)
        time.sleep(duration_s)
        draw.shuffle(running)
        for stack in running:
            time.sleep(draw.uniform(0, 2))
            stack.close()
        return ", ".join(f"{fault.__name__} {subject}" for fault, subject in faults) + f" for {duration_s} s"

    def find_problems(self, seconds, limit_s):
        """Describe what is wrong, given the ``seconds`` that each service took to work."""
        problems = []
        for name, taken_s in seconds.items():
            if taken_s > limit_s:
                problems.append(f"{name} took {taken_s:.1f} s; its last error: {self.probes.errors.get(name)}")
        for name, program in self.sites.programs.items():
            if not program.is_running:
                problems.append(f"{name} has ended")
            if "Traceback" in program.log and not name.endswith("services"):
                problems.append(f"{name} has logged a traceback")
        return problems

    def _draw_fault(self, machine):
        main = "server node" if machine == "server" else f"{machine} expose"
        program = self._draw.choice([main, *self._programs_of(machine)])
        faults = [(self.kill, program), (self.pause, program), (self.restart, main)]
        if machine in HOMES:
            faults += [(fault, machine) for fault in (self.cut_power, self.unplug, self.move, self.move_silently)]
        if machine == "office":
            faults += [(self.expire_token, machine)] * 2
        return self._draw.choice(faults)

    def _programs_of(self, machine):
        return [name for name in self.sites.programs if name.startswith(machine)]

    @contextmanager
    def kill(self, name):
        self.sites.programs[name].stop()
        yield
        self.sites.programs[name].start()

    @contextmanager
    def restart(self, name):
        self.sites.programs[name].stop(signal.SIGTERM)
        yield
        self.sites.programs[name].start()

    @contextmanager
    def pause(self, name):
        self.sites.programs[name].send_signal(signal.SIGSTOP)
        yield
        self.sites.programs[name].send_signal(signal.SIGCONT)

    @contextmanager
    def unplug(self, machine):
        self.sites.lab.nft(HOMES[machine], UNPLUGGED)
        yield
        self.sites.lab.nft(HOMES[machine], "delete table ip unplugged")

    @contextmanager
    def cut_power(self, machine):
        """Kill all of a machine's programs, so that nobody ever learns that their connections have closed."""
        with ExitStack() as killed, self.unplug(machine), self.move_silently(machine):
            for name in self._programs_of(machine):
                killed.enter_context(self.kill(name))
            yield

    @contextmanager
    def move(self, machine):
        """Change the public address. That takes no time, so it happens at the end, where it is hardest."""
        yield
        self.sites.lab.change_address(HOMES[machine], is_silent=False)

    @contextmanager
    def move_silently(self, machine):
        yield
        self.sites.lab.change_address(HOMES[machine], is_silent=True)

    @contextmanager
    def expire_token(self, machine):
        self.sites.tokens.is_renewing = False
        time.sleep(self.sites.tokens.lifetime_s + TOKEN_LEEWAY_S)
        yield
        self.sites.tokens.is_renewing = True


def report(text):
    sys.stdout.write(text + "\n")
    sys.stdout.flush()


def main(arguments):
    """Run the campaign, print each round, and return 1 if one has failed."""
    parser = argparse.ArgumentParser(prog="python -m relay.test.campaigns.unattended", description=__doc__)
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    parser.add_argument("--rounds", type=int, default=20, help="one takes about 35 s")
    options = parser.parse_args(arguments)
    draw = random.Random(options.seed)
    nat_kinds = draw.choices(NAT_KINDS, k=2)
    report(f"seed {options.seed}, NATs {' and '.join(nat_kinds)}")

    has_failed = False
    with ExitStack() as stack:
        campaign = Campaign(Sites(stack, nat_kinds), draw)
        for number in range(options.rounds + 1):
            description = campaign.inject_faults() if number else campaign.start(pause_s_max=3)
            seconds = campaign.probes.measure(WAIT_S)
            slowest = max(seconds, key=seconds.get)
            report(f"{seconds[slowest]:5.1f} s  {slowest:<16} after {description}")
            problems = campaign.find_problems(seconds, RECOVERY_S_MAX)
            if problems:
                has_failed = True
                report("\n".join([*problems, campaign.sites.describe_logs()]))
    report("FAILED" if has_failed else "all holds")
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
