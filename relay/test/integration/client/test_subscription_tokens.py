"""Tests that the Python and browser clients renew subscription tokens, and notice when they lose a permission."""

from __future__ import annotations

import shutil
import subprocess
import tempfile
import time
from pathlib import Path

from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.internet.threads import deferToThread
from twisted.trial.unittest import TestCase

import relay.client
from relay import errors
from relay.client import tx
from relay.config.auth import EVERYTHING, Permit
from relay.core.identity import Identity
from relay.core.permissions import Permissions
from relay.test.support import js
from relay.test.support.polling import until_twisted
from relay.test.support.requirements import require
from relay.test.support.servers.client_node import ClientNode


class TokenCase(TestCase):
    """A node whose tokens are ``all``, ``none``, or ``CHANNEL LIFETIME_S`` for a subscription."""

    timeout = 60

    async def setUp(self):
        directory = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, directory)
        self.node = ClientNode(reactor, directory)
        self.node.gate.identify = self.identify
        self.presented = []
        await self.node.start()
        self.addCleanup(lambda: Deferred.fromCoroutine(self.node.stop()))

    def identify(self, hello, peer):
        channel, _, lifetime_s = hello.token.partition(" ")
        if not lifetime_s:
            return Identity("ann", "default", Permissions(EVERYTHING if channel == "all" else Permit()), "test")
        self.presented.append(hello.token)
        if float(lifetime_s) < 0:
            raise errors.Expired("the token has expired")
        expires_at = time.time() + float(lifetime_s)
        return Identity("ann", "default", Permissions(Permit()), "test", expires_at=expires_at, channel=channel)


class PythonClientTests(TokenCase):
    async def connect(self, token):
        client = await tx.connect(reactor, self.node.url("tcp"), token=token)
        self.addCleanup(lambda: Deferred.fromCoroutine(client.close()))
        return client

    def expiry(self):
        """Return when the token of the subscription to ``chat`` expires, or 0 if there is none."""
        grants = [session.grants for session in self.node.hub.sessions.values() if session.grants]
        return grants[0]["chat"].token.expires_at if grants else 0

    async def assert_renewed(self, *tokens):
        client = await self.connect("none")
        ended = []
        subscription = await client.subscribe("chat", token=iter(tokens).__next__, on_end=ended.append)
        await until_twisted(reactor, lambda: ended or self.expiry() > time.time() + 100)
        await (await self.connect("all")).publish("chat", "hello")
        self.assertEqual(((await anext(aiter(subscription))).value, ended), ("hello", []))
        self.assertEqual(self.presented, list(tokens))

    async def test_other_thread_is_refused_before_sending(self):
        client = await self.connect("none")
        with self.assertRaisesRegex(errors.ConfigError, "blockingCallFromThread"):
            await deferToThread(client.subscribe, "chat", token="chat 600")
        await client.refresh("none")
        self.assertEqual(self.presented, [])

    async def test_renewed_before_it_expires(self):
        await self.assert_renewed("chat 4", "chat 600")

    async def test_replaced_after_it_has_expired(self):
        await self.assert_renewed("chat 0.1", "chat 600")

    async def test_last_value_comes_with_a_new_session_but_not_with_a_renewal(self):
        client = await self.connect("all")
        await client.publish("chat", "last", flags=("retained",))
        tokens = iter(["chat 600", "chat 6000"])
        subscription = await client.subscribe("chat", token=tokens.__next__, retained=True)
        subscription._renewer.renew()
        await until_twisted(reactor, lambda: self.expiry() > time.time() + 1000)
        await client.publish("chat", "renewed")
        events = aiter(subscription)
        self.assertEqual([(await anext(events)).value for _ in range(2)], ["last", "renewed"])

        self.node.forget_sessions()
        await until_twisted(reactor, self.expiry)
        await client.publish("chat", "restored")
        self.assertEqual((await anext(events)).value, "last")

    async def test_callback_that_returns_expired_tokens_ends_the_subscription(self):
        client = await self.connect("none")
        ended = []
        await client.subscribe("chat", token=iter(["chat 0.1", "chat -1"]).__next__, on_end=ended.append)
        await until_twisted(reactor, lambda: ended)
        self.assertIsInstance(ended[0], errors.Expired)

    async def test_failing_callback_fails_the_subscription(self):
        client = await self.connect("none")
        with self.assertRaises(errors.Unauthenticated):
            await client.subscribe("chat", token=lambda: "")

    async def test_registration_and_consumer_end_with_their_permission(self):
        client = await self.connect("all")
        await client.register("double", lambda call: 2)
        consumer = await client.consume("jobs")
        await client.refresh("none")
        with self.assertRaises(errors.Denied):
            await anext(aiter(consumer))
        self.assertEqual(len(self.flushLoggedErrors(errors.Denied)), 1)  # the registration logs its end
        await client.refresh("all")
        await client.register("double", lambda call: 2)  # a conflict, had the client kept the first one


class BrowserClientTests(TokenCase):
    async def test_renewal_and_ended_rights(self):
        require("node")
        script = Path(js.__path__[0], "subscription_tokens.mjs")
        modules = Path(relay.client.__file__).with_name("browser")
        command = ["node", script, modules.as_uri(), self.node.url("ws").partition("?")[0]]
        result = await deferToThread(subprocess.run, command, capture_output=True, text=True, timeout=50)
        self.assertEqual(result.returncode, 0, result.stderr)
        self.assertEqual(self.presented, ["chat 0.1", "chat 4", "chat 600"])
