"""A device's stored session outlives its token, but not a revocation."""

from pathlib import Path
from unittest.mock import patch

from twisted.trial.unittest import SynchronousTestCase

from relay.core.auth.revocation_file import FILE
from relay.store.sqlite.tools.revocations import revoke_all_tokens
from relay.test.support.fixtures.credentials import CONFIG, Credentials, issuer
from relay.test.support.fixtures.mqtt import MqttNode, Published
from relay.test.support.fixtures.queue import QueueCore
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.token import sign
from relay.wire import kinds

LIFETIME_S = 20
RIGHTS = {"subscribe": ["cmd.*"], "publish": ["cmd.*"]}


class ExpiredDeviceTests(SynchronousTestCase):
    def setUp(self):
        self.directory = self.mktemp()
        self.disk = FakeSessionStore()
        self.secret = "0" * 32
        self.start(0)
        self.van, _ = self.log_in()
        self.van.subscribe("cmd/a", "cmd/b", options=1)

    def start(self, at):
        self.core = QueueCore(config=CONFIG)
        self.core.wall_offset_s = at
        self.node = Credentials(self.directory, self.core)
        self.node.reload(jwt=issuer(secret=self.secret))
        self.mqtt = MqttNode(self.disk, core=self.core)

    def token(self, user, rights=RIGHTS):
        now = int(self.core.hub.unix_time())
        claims = {"sub": user, "jti": f"{user}-token", "iat": now, "exp": now + LIFETIME_S, "permissions": rights}
        return sign(claims, key=self.secret)

    def log_in(self, token=None):
        """Return the van, and the packets that answer its login."""
        van = self.mqtt.client("van", clean=False, user="van", password=(token or self.token("van")).encode())
        return van, van.receive()

    def command(self, *names):
        sender = self.core.connect(token=self.token("office"))
        for name in names:
            sender.send(kinds.PUBLISH, name, name.encode())
        self.mqtt.turn()

    def expire(self):
        self.core.pass_time(LIFETIME_S + 10)
        self.mqtt.turn()

    def commands_after_login(self, token=None):
        _, packets = self.log_in(token)
        return [packet.payload for packet in packets if isinstance(packet, Published)]

    def test_expiry_closes_the_connection_and_keeps_the_messages(self):
        self.expire()
        self.assertTrue(self.van.ended)
        self.command("cmd.a")
        self.assertEqual([packet for packet in self.van.receive() if isinstance(packet, Published)], [])
        self.assertEqual(self.commands_after_login(), [b"cmd.a"])

    def test_session_with_an_expired_token_survives_restarts(self):
        self.van.lose()
        self.command("cmd.a")
        self.start(3600)
        self.expire()
        self.command("cmd.b")
        self.start(7200)
        self.assertEqual(self.commands_after_login(), [b"cmd.a", b"cmd.b"])

    def test_restore_refuses_the_token_and_keeps_the_messages(self):
        old = self.token("van")
        self.van.lose()
        self.command("cmd.a")
        with patch("time.time", lambda: self.core.hub.unix_time() + 1):
            revoke_all_tokens(Path(self.directory, FILE))
        self.start(2)
        self.assertEqual(self.commands_after_login(old), [])
        self.assertEqual(self.commands_after_login(), [b"cmd.a"])

    def test_revoking_everybody_closes_the_connection_and_keeps_the_messages(self):
        self.node.revoke(everybody=True)
        self.mqtt.turn()
        self.assertTrue(self.van.ended)
        self.command("cmd.a")
        self.assertEqual(self.commands_after_login(), [b"cmd.a"])

    def test_expired_token_gets_nothing_and_deletes_nothing(self):
        old = self.token("van")
        self.expire()
        self.command("cmd.a")
        self.assertEqual(self.commands_after_login(old), [])
        self.assertEqual(self.commands_after_login(), [b"cmd.a"])

    def test_new_login_gets_only_what_it_may_read(self):
        self.expire()
        self.command("cmd.a", "cmd.b")
        self.assertEqual(self.commands_after_login(self.token("van", {"subscribe": ["cmd.b"]})), [b"cmd.b"])
        self.assertEqual(self.core.hub.losses.counts, {"forbidden": 1})

    def test_new_token_expires_in_its_turn(self):
        self.expire()
        van, _ = self.log_in()
        self.expire()
        self.assertTrue(van.ended)

    def test_replaced_key_counts_as_an_expiry(self):
        self.van.lose()
        self.command("cmd.a")
        self.secret = "1" * 32
        self.start(1)
        self.assertEqual(self.commands_after_login(), [b"cmd.a"])

    def test_revoking_the_expired_token_deletes_the_session(self):
        self.expire()
        self.node.revoke(token="van-token")
        self.mqtt.turn()
        self.assertEqual(self.disk.sessions, {})

    def test_revoking_the_user_deletes_a_restored_session(self):
        self.start(3600)
        self.node.revoke(user="van")
        self.mqtt.turn()
        self.assertEqual(self.disk.sessions, {})
