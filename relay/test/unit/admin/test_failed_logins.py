"""Tests that a failed login says who the client claimed to be, without revealing a credential."""

from twisted.logger import capturedLogs, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring.rejection_log import RejectionLog
from relay.core.sessions.login_claim import CHARACTERS_MAX
from relay.dialects.wamp.codes import AUTHENTICATE, HELLO
from relay.test.support.fixtures.core import FakeClient
from relay.test.support.fixtures.credentials import Credentials, token
from relay.test.support.fixtures.mqtt import V3, MqttClient, MqttNode, connect
from relay.test.support.fixtures.wamp import WampClient, WampNode
from relay.wire import kinds

ROWS_MAX = 10


class FailedLoginTests(SynchronousTestCase):
    def setUp(self):
        self.core = Credentials(self.mktemp()).core
        self.rejections = RejectionLog(self.core.hub.unix_time, ROWS_MAX, self.core.clock)
        self.core.gate.on_closed = self.rejections.connection

    def log_in(self, **hello):
        """Attempt a login, and return the lines that were logged."""
        with capturedLogs() as events:
            FakeClient(self.core, "192.0.2.7").send(kinds.HELLO, "", hello, seq=0)
        return [formatEvent(event) for event in events if event["log_level"].name != "debug"]

    def claims(self):
        return [(row.user, row.client_id) for row in self.rejections]

    def assert_hidden(self, secret, **hello):
        lines = self.log_in(**hello)
        (row,) = self.rejections
        self.assertNotIn(secret[5:15], f"{lines} {row}")

    def test_remedy_for_a_wrong_signature_names_the_secret(self):
        signed, _, signature = token("ann").rpartition(".")
        self.log_in(token=f"{signed}.{'A' * len(signature)}")
        self.assertIn("secret or key", next(iter(self.rejections)).cure)

    def test_devices_behind_one_address_are_told_apart(self):
        self.log_in(user="sensor", device="north", password="wrong")
        self.log_in(user="sensor", device="south", password="wrong")
        self.assertEqual(self.claims(), [("sensor", "south"), ("sensor", "north")])

    def test_log_escapes_the_names(self):
        lines = self.log_in(user="a\n{b}", device="\x1b[2J", password="wrong")
        self.assertEqual(len(lines), 2)
        for line in lines:
            self.assertIn(r"user 'a\n{b}'", line)
            self.assertIn(r"client ID '\x1b[2J'", line)

    def test_names_are_truncated(self):
        self.log_in(user="u" * 5000, device="x" * 5000)
        self.assertEqual(self.claims(), [("u" * CHARACTERS_MAX, "x" * CHARACTERS_MAX)])

    def test_expired_token_names_its_subject(self):
        self.log_in(token=token("ann", exp=1))
        self.assertEqual(self.claims(), [("ann", "")])

    def test_unreadable_token_names_nobody(self):
        self.log_in(token="eyJhbGci.x.y")
        self.assertEqual(self.claims(), [("", "")])

    def test_token_as_the_names(self):
        signed = token("ann", padding="x" * 500)
        self.assert_hidden(signed.split(".")[1], user=signed, device=signed)

    def test_opaque_token_as_the_names(self):
        opaque = "A1fGh7KlmN0pQrsTuv9x"
        self.assert_hidden(opaque, user=opaque, device=opaque)

    def test_ticket_as_the_client_id(self):
        self.assert_hidden("k1" * 21, device=f"relay_{'k1' * 21}k-2f")

    def test_password_as_the_user(self):
        self.assert_hidden("correct horse battery", user="correct horse battery", password="correct horse battery")

    def test_long_ordinary_name_is_shown(self):
        self.log_in(user="Greenhouse-Sensor-North-0001")
        self.assertEqual(self.claims(), [("Greenhouse-Sensor-North-0001", "")])

    def test_changing_names_do_not_push_out_other_rejections(self):
        self.rejections.record_invalid_key("192.0.2.1", "unknown API key")
        for attempt in range(2 * ROWS_MAX):
            self.log_in(device=f"random-{attempt}")
        self.assertIn("key", [row.what for row in self.rejections])

    def test_mqtt_user_beside_a_token(self):
        client = MqttClient(MqttNode(core=self.core), V3)
        client.exchange(connect("north", user="sensor", password=token("ann", exp=1).encode()))
        self.assertEqual(self.claims(), [("sensor", "north")])

    def test_wamp_ticket(self):
        client = WampClient(WampNode(self.core))
        client.send(HELLO, "realm1", {"roles": {"caller": {}}, "authid": "ann", "authmethods": ["ticket"]})
        client.send(AUTHENTICATE, "wrong", {})
        self.assertEqual(self.claims(), [("ann", "")])

    def test_wamp_method_that_the_adapter_refuses(self):
        client = WampClient(WampNode(self.core))
        client.send(HELLO, "realm1", {"roles": {"caller": {}}, "authid": "ann", "authmethods": ["unknown"]})
        self.assertEqual(self.claims(), [("ann", "")])
