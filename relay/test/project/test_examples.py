"""Tests for the plugins in ``docs/examples``, loaded from their configuration into a core with a fake clock."""

from __future__ import annotations

import gzip
import json
import os
import sys
from typing import Any

from msgspec.structs import replace
from twisted.trial.unittest import SynchronousTestCase

from relay.app import Application
from relay.config import Config, Handlers
from relay.config.auth import EVERYTHING, Anonymous, Auth
from relay.core.auth.chain import AuthenticatorChain
from relay.core.hub import Hub
from relay.errors import Denied, NoProvider, Refused, Unauthenticated
from relay.node.hooks import install_hooks
from relay.node.plugins import load_plugins
from relay.test.support.fakes_app import ThreadlessReactor
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.paths import EXAMPLES
from relay.wire import kinds
from relay.wire.message import Message


class ExampleTestCase(SynchronousTestCase):
    """A core with the plugins that ``plugins`` names."""

    plugins: tuple[str, ...] = ()

    def setUp(self):
        self.patch(sys, "path", [str(EXAMPLES), *sys.path])
        self.patch(sys, "dont_write_bytecode", True)
        handlers = Handlers(plugins=self.plugins, discover=False)
        self.loaded = load_plugins(handlers)
        self.core = Core(Config(handlers=handlers))
        self.core.hooks.use(self.loaded)
        install_hooks(self.core.hub, self.core.sessions)
        self.application = Application(self.core.node, handlers, self.core.clock, self.core.hub.metrics)
        self.application.use(self.loaded)
        hub: Hub = self.core.hub
        hub.local_providers.update(self.application.providers())
        hub.fallback_provider = self.application.unknown()
        threads: Any = ThreadlessReactor()  # no thread is needed here
        guests = Anonymous(permissions=replace(EVERYTHING, bind=("{user}",)), names=True)
        auth = Auth(order=("anonymous",), anonymous=guests)
        self.authentication = AuthenticatorChain(auth, threads, None, threads, self.loaded, hub.unix_time)
        self.core.identify = self.authentication.identify

    def guest(self, user: str, **more: Any) -> FakeClient:
        return self.core.connect(user, **more)

    def body(self, message: Message) -> Any:
        self.assertEqual(message.kind, kinds.REPLY, message.body)
        return message.body.decode() if message.codec == kinds.TEXT else json.loads(message.body)

    def code(self, message: Message) -> int:
        self.assertEqual(message.kind, kinds.ERROR)
        code: int = message.get(kinds.ERROR_CODE)
        return code


class ChatModerationTests(ExampleTestCase):
    plugins = ("chat_moderation:ChatModeration",)

    def setUp(self):
        super().setUp()
        self.ann, self.eve, self.root = (self.guest(name) for name in ("ann", "eve", "root"))
        for guest in (self.ann, self.eve, self.root):
            guest.send(kinds.SUBSCRIBE, "room.1")
            guest.receive()

    def publish(self, guest: FakeClient, body: Any, name: str = "room.1", **more: Any) -> Message:
        return guest.reply_to(guest.send(kinds.PUBLISH, name, body, **more))

    def test_listed_words_are_filtered(self):
        self.publish(self.ann, {"text": "what the Heck"})
        self.publish(self.ann, b"fine", codec=kinds.TEXT)
        self.assertEqual([m.body for m in self.eve.receive(kinds.EVENT)], [b'{"text":"what the ****"}', b"fine"])

    def test_word_at_the_start_of_a_line_is_filtered(self):
        self.publish(self.ann, {"text": "well\ndarn"})
        self.assertEqual([json.loads(m.body) for m in self.eve.receive(kinds.EVENT)], [{"text": "well\n****"}])

    def test_word_in_a_compressed_body_is_filtered(self):
        self.publish(self.ann, gzip.compress(b"heck"), codec=kinds.TEXT, filters=(kinds.GZIP,))
        self.assertEqual([m.body for m in self.eve.receive(kinds.EVENT)], [b"****"])

    def test_unreadable_body_is_refused_in_rooms(self):
        self.assertEqual(self.code(self.publish(self.ann, b"heck", codec=kinds.RAW)), Refused.code)
        self.assertEqual(self.eve.receive(kinds.EVENT), [])
        self.assertEqual(self.publish(self.ann, b"heck", "other", codec=kinds.RAW).kind, kinds.REPLY)

    def test_staff_room_rejects_other_users(self):
        seq = self.eve.send(kinds.SUBSCRIBE, "room.staff")
        self.assertEqual(self.code(self.eve.reply_to(seq)), Denied.code)
        seq = self.root.send(kinds.SUBSCRIBE, "room.staff")
        self.assertEqual(self.root.reply_to(seq).kind, kinds.REPLY)

    def test_only_moderators_publish_in_the_staff_room(self):
        for name in ("room.staff", "room.staff.typing"):
            self.assertEqual(self.code(self.publish(self.eve, {"text": "hello"}, name)), Denied.code)
            self.assertEqual(self.publish(self.root, {"text": "hello"}, name).kind, kinds.REPLY)

    def test_muted_user_stays_muted_without_a_name(self):
        self.root.send(kinds.PULL, "moderation.rooms.mute", {"user": "eve"})
        self.assertEqual(self.body(self.eve.reply_to(self.eve.send(kinds.BIND, "", {})))["user"], "")
        self.assertEqual(self.code(self.publish(self.eve, {"text": "but"})), Refused.code)

    def test_muted_user_cannot_publish(self):
        seq = self.eve.send(kinds.PULL, "moderation.rooms.mute", {"user": "ann"})
        self.assertEqual(self.code(self.eve.reply_to(seq)), 1403)
        seq = self.root.send(kinds.PULL, "moderation.rooms.mute", {"user": "eve", "seconds": 0.0})
        self.assertGreater(self.body(self.root.reply_to(seq)), 0)
        pushes = self.eve.receive(kinds.PUSH)
        self.assertEqual([(m.name, json.loads(m.body)) for m in pushes], [("muted", {"by": "root", "seconds": 0.0})])
        self.assertEqual(self.code(self.publish(self.eve, {"text": "but"})), Refused.code)
        seq = self.root.send(kinds.PULL, "moderation.rooms.muted")
        self.assertEqual(self.body(self.root.reply_to(seq)), ["eve"])
        assert self.core.hooks.tick is not None
        self.core.hooks.tick(0.0)
        self.assertEqual(self.publish(self.eve, {"text": "but"}).kind, kinds.REPLY)


class TokenEchoTests(ExampleTestCase):
    plugins = ("token_echo:TokenEcho",)

    def setUp(self):
        self.patch(os, "environ", {**os.environ, "RELAY_ECHO_KEY": "a key for this test"})
        super().setUp()
        self.plugin = self.loaded[0]
        self.ann = self.guest("", token=self.plugin.token_for("ann"))

    def pull(self, name: str, body: Any = None, **more: Any) -> int:
        return self.ann.send(kinds.PULL, name, body, **more)

    def test_forged_token_is_refused(self):
        self.assertEqual(self.ann.connection.session.user, "ann")
        self.assertEqual(self.ann.connection.session.identity.method, "token_echo")
        forged = FakeClient(self.core)
        forged.send(kinds.HELLO, "", {"token": self.plugin.token_for("ann").replace("ann", "bob")}, seq=0)
        self.assertEqual(forged.goodbye().reason, kinds.UNAUTHORIZED)
        self.assertRaises(Unauthenticated, self.plugin.user_of, "echo")

    def test_echo_returns_body_codec_and_metadata(self):
        answer = self.ann.reply_to(self.pull("demo.say", b"\x00\x01", codec=99, metadata={"k": "v"}))
        self.assertEqual(answer.body, b"\x00\x01")
        self.assertEqual(answer.codec, 99)
        self.assertEqual(answer.get(kinds.METADATA), {"k": "v"})

    def test_service_calls_its_caller_back(self):
        seq = self.pull("demo.greet")
        (call,) = self.ann.receive(kinds.PULL)
        self.assertEqual(call.name, "name?")
        self.assertEqual(self.ann.reply_to(self.pull("demo.say", b"x")).body, b"x")
        self.ann.send(kinds.REPLY, "", b"Ann", codec=kinds.TEXT, seq=call.seq)
        self.assertEqual(self.body(self.ann.reply_to(seq)), "hello Ann")

    def test_caller_does_not_answer(self):
        """The caller's own call then fails, and no state is left behind."""
        seq = self.pull("demo.greet")
        self.core.pass_time(6)
        self.assertEqual(self.ann.reply_to(seq).kind, kinds.ERROR)
        self.assertEqual(self.application.running, 0)

    def test_handler_is_cancelled_when_caller_leaves(self):
        self.pull("demo.greet")
        self.pull("demo.countdown", {"start": 5})
        self.assertEqual(self.application.running, 2)
        self.ann.disconnect()
        self.core.pass_time(40)
        self.assertEqual((self.application.running, len(self.core.hub.sessions)), (0, 0))

    def test_countdown_streams_and_cancels(self):
        self.pull("demo.countdown", {"start": 2, "every_s": 0.1})
        self.core.pass_time(1)
        replies = self.ann.receive(kinds.REPLY)
        self.assertEqual([(m.body, m.flags & kinds.MORE) for m in replies], [(b"2", 1), (b"1", 1), (b"", 0)])
        seq = self.pull("demo.countdown", {"start": 100, "every_s": 0.1})
        self.core.pass_time(0.3)
        self.ann.send(kinds.CANCEL, seq=seq)
        self.core.pass_time(1)
        self.assertEqual(self.application.running, 0)
        self.assertEqual(self.ann.receive()[-1].kind, kinds.ERROR)

    def test_login_rebinds_caller(self):
        answer = self.ann.reply_to(self.pull("demo.login", self.plugin.token_for("bob").encode(), codec=kinds.TEXT))
        self.assertEqual((self.body(answer), self.ann.connection.session.user), ("bob", "bob"))

    def test_unknown_route_handles_its_prefix_only(self):
        answer = self.ann.reply_to(self.pull("demo.nothing.here"))
        self.assertEqual(self.body(answer)["asked"], "demo.nothing.here")
        self.assertEqual(self.code(self.ann.reply_to(self.pull("elsewhere"))), Denied.code)
        other = self.guest("")
        self.assertEqual(self.code(other.reply_to(other.send(kinds.PULL, "elsewhere"))), NoProvider.code)
