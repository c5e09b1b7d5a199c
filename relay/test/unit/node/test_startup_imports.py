"""Tests that a default node does not spend its start-up time on features that it does not use."""

import json
import re
import subprocess
import sys

from twisted.trial.unittest import SynchronousTestCase

PROGRAM = """
import gc, json, sys
from twisted.scripts.twistd import ServerOptions
from relay.cli.main import cli

twistd = ServerOptions()
options = next(make for name, _, make, _ in twistd.subCommands if name == "relay")
before = gc.get_stats()
options = options()
options.parseOptions([])

from relay.tap import makeService

makeService(options).listener("web")  # creates all services, but opens no port
collections = sum(new["collections"] - old["collections"] for old, new in zip(before, gc.get_stats()))
print(json.dumps({"modules": list(sys.modules), "collections": collections}))
"""

OPTIONAL = (
    "aioquic", "autobahn", "confluent_kafka", "google.protobuf", "h2", "jwt", "paho", "pika", "pycparser",
    "pydantic",
    "twisted.web.client", "twisted.web.http", "relay.admin.grpc", "relay.admin.rest.openapi", "relay.client",
    "relay.cluster.raft", "relay.protocols.kcp", "relay.protocols.quic", "relay.protocols.udp",
    "relay.bridges.logs", "relay.bridges.registries", "relay.bridges.services", "relay.config.loader.xml_file",
    "relay.protocols.unix_packet",
)  # fmt: skip


class StartupTests(SynchronousTestCase):
    def test_default_node_does_no_optional_work(self):
        """A default node imports no optional module, and runs no garbage collection while it imports the rest."""
        report = json.loads(subprocess.check_output([sys.executable, "-c", PROGRAM], timeout=60))
        self.assertIn("relay.protocols.listener", report["modules"])
        self.assertEqual([name for name in OPTIONAL if name in report["modules"]], [])
        # Of the foreign systems, a default node serves only Centrifuge.
        unused_system = re.compile(r"relay\.compat\.(?!centrifuge)\w+\.")
        system_modules = {name.split(".", 3)[3] for name in report["modules"] if unused_system.match(name)}
        self.assertEqual(system_modules, {"integration", "check"})
        self.assertLess(report["collections"], 20)
