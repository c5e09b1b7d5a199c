"""Tests for Crossbar.io-style dynamic authenticators and authorizers that run in a separate process."""

from __future__ import annotations

import subprocess
import sys
from typing import Any

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from twisted.trial.unittest import SynchronousTestCase

from relay.dialects import challenge_auth
from relay.test.interop.peers.wamp_backend import KEY
from relay.test.support.fixtures.wamp_socket import WampSocket
from relay.test.support.servers.node_process import NodeProcess

SECRET = "backend's"
AUTH: dict[str, Any] = {
    "wamp": [{"name": "backend", "secret": SECRET, "permissions": {"register": ["com.example.**"]}}],
    "procedures": {
        "authenticator": "com.example.authenticate",
        "authorizer": "com.example.authorize",
        "authorized_roles": ["frontend"],
        "timeout_s": 2,
        "roles": [{"name": "frontend"}, {"name": "backend", "permissions": {"call": ["com.example.**"]}}],
    },
}


class BackendTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.node = NodeProcess({"auth": AUTH})
        self.addCleanup(self.node.close)
        self.node.start()

    def client(self) -> WampSocket:
        """Return a client that has not sent HELLO yet."""
        client = WampSocket(self.node.stream)
        self.addCleanup(client.close)
        return client

    def start_service(self) -> None:
        command = [sys.executable, "-m", "relay.test.interop.peers.wamp_backend", self.node.websocket, SECRET]
        service = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)
        self.addCleanup(service.wait)
        self.addCleanup(service.kill)
        assert service.stdout is not None
        self.addCleanup(service.stdout.close)
        self.assertEqual(service.stdout.readline(), "ready\n")

    def test_back_end_authenticates_and_authorizes(self) -> None:
        # Without the service, clients are disconnected with no error, so that they retry by themselves.
        self.assertRaises(ConnectionError, self.client().with_ticket, "joe", "secret!!!")
        self.start_service()
        self.check_logins()
        self.check_permissions()

    def check_logins(self) -> None:
        joe = self.client()
        self.assertEqual(joe.with_ticket("joe", "secret!!!")[0], 2)
        identity = [joe.details[key] for key in ("authid", "authrole", "authmethod", "authextra")]
        self.assertEqual(identity, ["joe", "frontend", "ticket", {"plan": "free"}])
        self.assertEqual(self.client().with_ticket("ann", "open sesame")[2]["authrole"], "frontend")
        for user, ticket, why in (
            ("joe", "wrong", "wrong ticket"),
            ("peter", "wrong", "wrong ticket"),
            ("bob", "x", "could not authenticate bob"),
            ("eve", "secret!!!", "there is no role 'nosuch' (auth.procedures.roles)"),
        ):
            code, details, reason = self.client().with_ticket(user, ticket)
            self.assertEqual(code, 3)
            self.assertEqual(details["message"], why)
            self.assertEqual(reason, "wamp.error.authentication_failed")
        peter = self.client()
        _, _, extra = peter.join(authid="peter", authmethods=["wampcra"])
        peter.send(5, challenge_auth.cra_signature("secret1", extra["challenge"]), {})
        self.assertEqual(peter.receive()[2]["authrole"], "frontend")
        keyed = self.client()
        _, _, extra = keyed.join(authmethods=["cryptosign"], authextra={"pubkey": KEY})
        challenge = bytes.fromhex(extra["challenge"])
        key = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
        keyed.send(5, (key.sign(challenge) + challenge).hex(), {})
        details = keyed.receive()[2]
        self.assertEqual((details["authid"], details["authrole"]), ("key", "backend"))
        self.assertEqual(keyed.ask(32, {}, "x")[4], "wamp.error.not_authorized")
        self.assertEqual(keyed.ask(48, {}, "com.example.asked")[0], 50)

    def check_permissions(self) -> None:
        """The authorizer is called for each request, unless it allowed its answer to be cached."""
        joe = self.client()
        joe.with_ticket("joe", "secret!!!")
        for code, options in ((16, {"acknowledge": True}), (32, {}), (64, {}), (48, {})):
            self.assertEqual(joe.ask(code, options, "com.secret.x")[4], "wamp.error.not_authorized")
        for _ in range(3):
            self.assertEqual(joe.ask(16, {"acknowledge": True}, "com.cached")[0], 17)
            self.assertEqual(joe.ask(16, {"acknowledge": True}, "com.fresh")[0], 17)
        self.assertEqual(joe.ask(32, {"match": "prefix"}, "com.fre")[0], 33)
        authorizations = [line for line in joe.ask(48, {}, "com.example.asked")[3][0] if line.startswith("joe ")]
        self.assertEqual(
            authorizations,
            [
                "joe publish com.secret.x",
                "joe subscribe com.secret.x",
                "joe register com.secret.x",
                "joe call com.secret.x",
                "joe publish com.cached",
                "joe publish com.fresh",
                "joe publish com.fresh",
                "joe publish com.fresh",
                "joe subscribe com.fre",
                "joe call com.example.asked",
            ],
        )
        joe.ask(64, {}, "com.mine")
        joe.send(48, 99, {}, "com.mine")
        details = joe.receive()[3]
        self.assertEqual((details["caller_authid"], details["caller_authrole"]), ("joe", "frontend"))
