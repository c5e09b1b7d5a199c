"""Tries the Python clients with the host names and certificates with which ``test_dialed_settings`` tries the node."""

import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.faults.private_hosts import PrivateHosts
from relay.test.support.faults.private_trust import trusting_only
from relay.test.support.fixtures.tls import Authority
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.recording_server import RecordingServer, dropping_packets, server_context

OPTIONS = """
import sys
from relay.client import ClientOptions
from relay.client.options import TlsFiles
address, ca, own = sys.argv[1:]
options = ClientOptions(tls=TlsFiles(ca=ca, certificate=own))
"""


class DialingCases:
    """``program`` connects to ``address`` with TLS, trusts the file ``ca``, and presents the certificate in ``own``."""

    def setUp(self):
        require("ipv6")
        self.directory = Path(self.mktemp()).absolute()
        self.directory.mkdir()
        self.hosts = PrivateHosts(self.directory)
        self.hosts.point({"shop_relay": "127.0.0.1"})
        self.authority = Authority("the second authority")
        self.bundle = self.directory / "bundle.pem"
        self.bundle.write_bytes(Authority("the first authority").certificate + self.authority.certificate)

    def dial(self, ip="127.0.0.1", **certificate):
        self.hosts.point({"shop_relay": ip})
        server = self.serve(self.authority.issue("other.test", **certificate), ip)
        return self.received_by(server, self.command(server, self.bundle))

    def serve(self, pair, ip="127.0.0.1", client_authority=None):
        server = RecordingServer(ip, server_context(self.directory, pair, client_authority))
        self.addCleanup(server.close)
        return server

    def command(self, server, ca="", own=""):
        return [sys.executable, "-c", OPTIONS + self.program, f"shop_relay:{server.port}", str(ca), str(own)]

    def received_by(self, server, command):
        """Run the client, and return what the server has received from it."""
        client = subprocess.Popen(self.hosts.inside(command), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.addCleanup(client.wait)
        self.addCleanup(client.kill)
        wait_until(lambda: server.received or server.refusals, "the client to connect")
        return server.received

    def test_both_sides_send_their_intermediate(self):
        intermediate = Authority("the intermediate", self.authority)
        own = self.directory / "own.pem"
        own.write_bytes(b"".join(intermediate.issue("ann")))
        server = self.serve(intermediate.issue("relay", address="shop_relay"), client_authority=self.authority)
        self.assertTrue(self.received_by(server, self.command(server, self.bundle, own)))

    def test_authorities_of_the_system(self):
        server = self.serve(self.authority.issue("relay", address="shop_relay"))
        self.assertTrue(self.received_by(server, trusting_only(self.bundle, self.command(server))))

    def test_underscore_with_only_ipv6_and_a_bundle(self):
        self.assertTrue(self.dial("::1", address="shop_relay"))

    def test_another_name_is_refused(self):
        self.assertEqual(self.dial(address="other.test"), b"")

    def test_another_name_without_alternative_names_is_refused(self):
        self.assertEqual(self.dial(), b"")


class RacingCases(DialingCases):
    def test_next_address_is_tried_while_the_first_is_silent(self):
        server = self.serve(self.authority.issue("relay", address="shop_relay"))
        # Resolvers put the IPv6 loopback address first.
        self.hosts.point({"shop_relay": "::1", "other shop_relay": "127.0.0.1"})
        with dropping_packets("::1", server.port):
            self.assertTrue(self.received_by(server, self.command(server, self.bundle)))


class TwistedTests(RacingCases, SynchronousTestCase):
    program = """
from twisted.internet.task import react
from relay.client.tx import connect
react(lambda reactor: connect(reactor, f"tls://{address}", options=options))
"""


class AsyncioTests(RacingCases, SynchronousTestCase):
    program = """
import asyncio
from relay.client.aio import connect
asyncio.run(connect(f"tls://{address}", options=options))
"""


class BackendTests(DialingCases, SynchronousTestCase):
    program = """
import os, ssl
from relay.backend import Backend
if ca:
    os.environ["SSL_CERT_FILE"] = ca
context = None
if own:
    context = ssl.create_default_context()
    context.load_cert_chain(own)
Backend(f"https://{address}", tls=context).publish("news", 1)
"""
