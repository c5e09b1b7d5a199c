"""Tests for ``relay key`` and for commands that use the secure channel, against a node process."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.cli.exit_codes import CANNOT_CONNECT, USAGE
from relay.test.support.servers import forking
from relay.test.support.servers.node_process import NodeProcess
from relay.util.ports import free_port


class KeyTests(SynchronousTestCase):
    def relay(self, *words: str, status: int = 0) -> str:
        """Run a command, check its exit status, and return its output."""
        env = {**os.environ, "XDG_CONFIG_HOME": str(self.folder)}
        ran = forking.run([sys.executable, "-m", "relay", *words], env=env)
        self.assertEqual(ran.returncode, status, ran.stderr)
        return ran.stdout or ran.stderr

    def setUp(self):
        self.folder = Path(self.mktemp()).absolute()
        self.folder.mkdir()

    def test_api_key_is_shown_once(self):
        created = json.loads(self.relay("key", "api", "shop", "--json"))
        self.assertEqual(created["hash"], hash_of(created["key"]))
        printed = self.relay("key", "api", 'the "shop"', "--role", "read").partition("\napi:")
        (section,) = yaml.safe_load("api:" + printed[2])["api"]["keys"]
        self.assertEqual(section, {"name": 'the "shop"', "role": "read", "hash": hash_of(printed[0].split()[0])})

    def test_client_key_authenticates_its_user(self):
        """The client either pins the server's key or trusts it on first use."""
        own = str(self.folder / "own.pem")
        public = json.loads(self.relay("key", "make", own, "--json"))["public"]
        self.assertIn("already", self.relay("key", "make", own, status=USAGE))
        port = free_port()
        node = NodeProcess(
            {
                "listeners": [
                    {"name": "web", "address": "tcp:0:interface=127.0.0.1", "protocols": ["http"]},
                    {"name": "secure", "address": f"tcp:{port}:interface=127.0.0.1", "secure": {}},
                ],
                "auth": {
                    "keys": [{"name": "ann", "key": public, "permissions": {"publish": ["room.*"]}}],
                    "anonymous": {"enabled": False},
                },
            }
        )
        self.addCleanup(node.close)
        node.config["listeners"][0]["address"] = f"tcp:{node.web}:interface=127.0.0.1"
        node.start()
        output = self.relay("key", "show", "--config", str(node.file))
        fingerprint = output.split()[1]
        self.assertEqual(
            json.loads(self.relay("key", "show", "--data", node.config["data"], "--json"))["fingerprint"], fingerprint
        )
        base = f"tcp://127.0.0.1:{port}"
        for key in (fingerprint, "first-use", "first-use"):
            published = json.loads(
                self.relay("pub", "room.1", "hi", "--url", f"{base}?key={key}", "--key", own, "--json")
            )
            self.assertEqual(published["reached"], 0)
        unproved = self.relay("pub", "room.1", "hi", "--url", f"{base}?key={fingerprint}", status=4)
        self.assertIn("a token or password is needed", unproved)
        (self.folder / "relay" / "known_keys.json").write_text(json.dumps({f"127.0.0.1:{port}": "SHA256:" + "A" * 43}))
        refused = self.relay("pub", "r", "x", "--url", f"{base}?key=first-use", "--key", own, status=CANNOT_CONNECT)
        self.assertIn(fingerprint, refused)
        wrong = self.relay("pub", "r", "x", "--url", f"{base}?key=SHA256:short", status=USAGE)
        self.assertIn("relay key show", wrong)
