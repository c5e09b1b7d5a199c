"""Tries the Python clients with the host names and certificates with which ``test_dialed_settings`` tries the node."""

import subprocess
import sys
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.faults.private_hosts import PrivateHosts
from relay.test.support.fixtures.tls import Authority
from relay.test.support.polling import wait_until
from relay.test.support.requirements import require
from relay.test.support.servers.recording_server import RecordingServer, server_context

OPTIONS = """
import sys
from relay.client import ClientOptions
from relay.client.options import TlsFiles
address, ca = sys.argv[1:]
options = ClientOptions(tls=TlsFiles(ca=ca))
"""


class DialingCases:
    """``program`` connects to ``address`` with TLS, and trusts the file ``ca``."""

    def dial(self, ip="127.0.0.1", **certificate):
        """Return what the server has received from the client."""
        require("ipv6")
        directory = Path(self.mktemp()).absolute()
        directory.mkdir()
        hosts = PrivateHosts(directory)
        hosts.point({"shop_relay": ip})
        authority = Authority("the second authority")
        bundle = directory / "bundle.pem"
        bundle.write_bytes(Authority("the first authority").certificate + authority.certificate)
        server = RecordingServer(ip, server_context(directory, authority.issue("other.test", **certificate)))
        self.addCleanup(server.close)

        command = [sys.executable, "-c", OPTIONS + self.program, f"shop_relay:{server.port}", str(bundle)]
        client = subprocess.Popen(hosts.inside(command), stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
        self.addCleanup(client.wait)
        self.addCleanup(client.kill)
        wait_until(lambda: server.received or server.refusals, "the client to connect")
        return server.received

    def test_underscore_with_only_ipv6_and_a_bundle(self):
        self.assertTrue(self.dial("::1", address="shop_relay"))

    def test_another_name_is_refused(self):
        self.assertEqual(self.dial(address="other.test"), b"")

    def test_another_name_without_alternative_names_is_refused(self):
        self.assertEqual(self.dial(), b"")


class TwistedTests(DialingCases, SynchronousTestCase):
    program = """
from twisted.internet.task import react
from relay.client.tx import connect
react(lambda reactor: connect(reactor, f"tls://{address}", options=options))
"""


class AsyncioTests(DialingCases, SynchronousTestCase):
    program = """
import asyncio
from relay.client.aio import connect
asyncio.run(connect(f"tls://{address}", options=options))
"""


class BackendTests(DialingCases, SynchronousTestCase):
    program = """
import os
from relay.backend import Backend
os.environ["SSL_CERT_FILE"] = ca
Backend(f"https://{address}").publish("news", 1)
"""
