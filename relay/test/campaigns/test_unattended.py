"""Runs the tunnel guide behind NATs, with a sample of the campaign's faults. Only the full campaign checks timing."""

import random
import re
import shlex
import signal
from contextlib import ExitStack

from twisted.trial.unittest import SynchronousTestCase

from relay.test.campaigns.unattended import WAIT_S, Campaign
from relay.test.support.faults.nat_sites import Sites, guide_block
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require


class GuideTests(SynchronousTestCase):
    def setUp(self):
        for requirement in ("checkout", "namespaces", "sshd"):
            require(requirement)
        stack = ExitStack()
        self.addCleanup(stack.close)
        self.sites = Sites(stack, token_lifetime_s=3600)
        self.campaign = Campaign(self.sites, random.Random(1))
        self.node = self.sites.programs["server node"]
        self.config_file = self.sites.directory / "server/relay.yaml"

    def wait_for(self, program, pattern):
        wait_until(lambda: re.search(pattern, program.log), self.sites.describe_logs, timeout_s=WAIT_S)

    def assert_everything_works(self):
        problems = self.campaign.find_problems(self.campaign.probes.measure(WAIT_S), WAIT_S)
        if problems:
            self.fail("\n".join([*problems, self.sites.describe_logs()]))

    def reload(self, config):
        self.config_file.write_text(config)
        self.node.send_signal(signal.SIGHUP)

    def run_commands(self, machine):
        programs = []
        for number, line in enumerate(guide_block(f"on {machine}").splitlines()):
            _, *arguments = shlex.split(line, comments=True)
            program = self.sites.add(f"{machine} command{number}", [*self.sites.relay, *arguments, "--timeout=90"])
            program.start()
            programs.append(program)
        return programs

    def test_faults_and_a_revoked_key(self):
        """The steps share one test, because the machines take seconds to start."""
        campaign = self.campaign
        campaign.start(pause_s_max=0)
        self.assert_everything_works()

        config = self.config_file.read_text()
        self.reload(re.sub(r" +- name: home\n.*\n.*\n", "", config))
        self.wait_for(self.sites.programs["home expose"], r"\(unauthorized\)")
        self.assertFalse(campaign.probes.works("file"))
        self.assertFalse(campaign.probes.works("forwarded ssh"))
        with campaign.kill("home peer"):  # An ordinary client ends when its key is revoked.
            self.reload(config)
            self.assertLess(campaign.probes.measure(WAIT_S, ["http"])["http"], WAIT_S)

        with campaign.cut_power("home"), campaign.kill("server node"):
            pass
        self.assert_everything_works()

    def test_configuration_permits_the_single_commands(self):
        # Without this setting, the list must show the host that the command has connected to.
        self.config_file.write_text(self.config_file.read_text().replace("  host: example.org\n", ""))
        self.node.start()
        self.wait_for(self.node, "is running")
        for program in self.run_commands("home"):
            self.wait_for(program, " -> | is for ")
        forward, listing = self.run_commands("office")
        self.wait_for(forward, "-> home:ssh")
        self.wait_for(listing, rf"tcp://{self.sites.lab.address}:200\d\d")
