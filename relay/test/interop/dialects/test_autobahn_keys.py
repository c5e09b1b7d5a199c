"""Tests logins with a key, from autobahn-python to a real node."""

import subprocess
import sys

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from twisted.trial.unittest import SynchronousTestCase

from relay.test.support.polling import TIMEOUT_S
from relay.test.support.servers.node_process import NodeProcess

METHOD = "cryptosign2"


class KeyLoginTests(SynchronousTestCase):
    def setUp(self):
        self.key = Ed25519PrivateKey.generate()
        user = {"name": "eve", "public_keys": [self.key.public_key().public_bytes_raw().hex()]}
        self.node = NodeProcess({"auth": {"wamp": [user]}})
        self.addCleanup(self.node.close)
        self.node.start()

    def log_in(self, key):
        arguments = [self.node.websocket, METHOD, key.private_bytes_raw().hex()]
        command = [sys.executable, "-m", "relay.test.interop.peers.wamp_keys", *arguments]
        result = subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_S)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout.strip()

    def test_known_key_is_admitted(self):
        self.assertEqual(self.log_in(self.key), f"eve {METHOD}")

    def test_unknown_key_is_refused(self):
        self.assertEqual(self.log_in(Ed25519PrivateKey.generate()), "wamp.error.authentication_failed")
