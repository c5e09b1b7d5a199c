"""Tests that, in each protocol, a name that a client is shown leads back to the same channel or procedure."""

from hypothesis import assume, example, given
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.cable.protocol import packets
from relay.compat.due.protocol.frames import PREFIX, layout_of
from relay.compat.fabrica.protocol import packets as fabrica
from relay.compat.majula.protocol import names as majula
from relay.compat.teleport.protocol import mapping as teleport
from relay.config.due import Due
from relay.dialects.mqtt import topics
from relay.dialects.mqtt.inbound import BAD_TOPIC
from relay.dialects.registry import SPECS_BY_NAME
from relay.dialects.wamp.match_table import build_entry
from relay.dialects.wamp.uris import ESCAPED, VERBATIM, entry_id_of, is_uri, wamp_id_of
from relay.errors import BadName
from relay.test.support.fixtures.centrifuge import CentrifugeNode
from relay.test.support.fixtures.length_prefixed import FramedCase
from relay.test.support.fixtures.mqtt import V5, MqttNode, subscribe
from relay.test.support.samples.cable_packets import connect
from relay.test.support.strategies import runs
from relay.wire import kinds, names

PIECES = [*"a..%*$#+:/| é\xa0\u2003", "wamp", "init", "25", "20", "%2E", "%25", "%24", "%2A", "%3A", "%C2%A0"]
texts = st.lists(st.sampled_from(PIECES), min_size=1, max_size=6).map("".join)
any_names = texts.filter(lambda text: not text.startswith("$") and not names.is_pattern(text))
numbered = st.lists(st.sampled_from([*"017-+_. ", "00"]), min_size=1, max_size=5).map("".join)


class CoverageTests(SynchronousTestCase):
    def test_every_protocol_is_considered(self):
        tested = {"wamp", "mqtt", "centrifuge", "cable", "teleport", "majula", "due", "fabrica", "janus"}
        unconverted = {"relay", "majula-signaling"}
        self.assertEqual({spec.protocol for spec in SPECS_BY_NAME.values()}, tested | unconverted)


class WampTests(SynchronousTestCase):
    @given(any_names)
    @runs(300)
    def test_uri_leads_back(self, name):
        self.assertEqual(VERBATIM.name_of(VERBATIM.uri_of(name)), name)

    @given(texts)
    @runs(300)
    def test_name_has_only_one_uri(self, uri):
        try:
            name = VERBATIM.name_of(uri)
        except BadName:
            assume(False)
        self.assertEqual(VERBATIM.uri_of(name), uri)

    @given(any_names, any_names)
    @runs(100)
    def test_pattern_leads_back(self, start, end):
        for name, prefix in ((f"{start}.*.{end}", ""), (f"{start}.**", f"{start}.{end}".partition("..")[0] + "a")):
            match, uri = VERBATIM.match_and_uri(name, prefix)
            entry = build_entry(uri, match, VERBATIM)
            self.assertEqual(entry.prefix or entry.name, prefix or name)

    @given(any_names)
    @runs(200)
    def test_names_with_the_same_escaped_uri_have_different_ids(self, name):
        other = ESCAPED.to_name(ESCAPED.uri_of(name))
        self.assertEqual(entry_id_of(name) == entry_id_of(other), name == other)

    @given(texts, st.sampled_from(("exact", "prefix", "wildcard")))
    @runs(200)
    def test_id_of_an_escaped_uri_depends_only_on_its_text(self, uri, match):
        assume(is_uri(uri.replace("..", ".a.")) and not uri.startswith("wamp."))
        assume(match != "exact" or is_uri(uri))
        self.assertEqual(build_entry(uri, match, ESCAPED).id, wamp_id_of(f"{match} {uri}"))


class MqttTests(SynchronousTestCase):
    @given(texts.map(lambda text: names.to_name(f"a{text}", "/")))
    @runs(200)
    def test_topic_leads_back_unless_it_has_a_documented_escape(self, name):
        assume(not set(name) & set("+#"))
        self.assertEqual(topics.name_of(topics.topic_of(name)), name)


class MqttPublicationTests(SynchronousTestCase):
    """The channel ``a+b`` is shown as the topic ``a%2Bb``, which is the channel ``a%252Bb``."""

    def setUp(self):
        self.node = MqttNode()
        self.native = self.node.core.connect("ann")
        self.client = self.node.connected(level=V5)
        self.client.exchange(subscribe(1, "+", level=V5))

    def test_topic_that_stands_for_another_channel_is_refused(self):
        self.client.publish("a%2Bb", b"x")  # The node now knows the topic.
        self.native.send(kinds.PUBLISH, "a+b", b"x")
        self.assertEqual([packet.topic for packet in self.client.receive()], ["a%2Bb"])
        self.native.send(kinds.SUBSCRIBE, "**")
        [(_, _, reason_code)] = self.client.publish("a%2Bb", b"x", qos=1)
        self.assertEqual((reason_code, self.native.receive(kinds.EVENT)), (BAD_TOPIC, []))

    def test_topic_with_an_escape_can_be_used_otherwise(self):
        self.native.send(kinds.SUBSCRIBE, "**")
        for _ in range(2):
            self.client.publish("a%2Bb", b"x")
        self.assertEqual([event.name for event in self.native.receive(kinds.EVENT)], ["a%252Bb"] * 2)


class TeleportTests(SynchronousTestCase):
    @given(texts, st.sampled_from((("http", "/"), ("rpc", "."))))
    @runs(200)
    def test_route_of_an_escaped_name_leads_back(self, text, style):
        naming, separator = style
        name = names.to_name(f"a{text}", separator)
        self.assertEqual(teleport.name_of(teleport.route_of(name, naming)), name)


class MajulaTests(SynchronousTestCase):
    @given(any_names)
    @runs(200)
    def test_name_leads_back_or_is_not_shown(self, name):
        topic = majula.topic_of(name)
        service = majula.service_of(name)
        self.assertTrue(topic is None or majula.channel_of(topic) == name)
        self.assertTrue(service is None or majula.procedure_of(*service) == name)


class NumberedRouteTests(SynchronousTestCase):
    @given(numbered)
    @runs(200)
    def test_route_of_due_leads_back(self, number):
        layout = layout_of(Due())
        route = layout.route_of(PREFIX + number)
        self.assertTrue(route is None or layout.kind_and_name_of(route)[1] == PREFIX + number)

    @given(numbered, numbered, st.sampled_from(("fabrica", "janus")))
    @runs(200)
    def test_numbers_of_fabrica_and_janus_lead_back(self, mod, seq, prefix):
        name = f"{prefix}.{mod}.{seq}"
        numbers = fabrica.mod_and_seq_of(prefix, name)
        self.assertTrue(numbers is None or fabrica.name_of(prefix, *numbers) == name)


class CentrifugeTests(SynchronousTestCase):
    def start(self):
        self.node = CentrifugeNode(user_channels=False)
        self.client = self.node.client()
        (session,) = self.node.core.hub.sessions.values()
        self.node.core.sessions.bind(session, "bob")
        self.native = self.node.core.connect("ann")
        self.native.send(kinds.SUBSCRIBE, "**")

    def subscribe_by_server(self, name):
        self.node.core.node.subscribe_user("default", "bob", name)
        (message,) = self.client.receive()
        return message["push"]["channel"]

    def destination_of(self, channel):
        self.client.ask(publish={"channel": channel, "data": 1})
        (event,) = self.native.receive(kinds.EVENT)
        return event.name

    @given(any_names)
    @example("user.google:1")
    @runs(60)
    def test_channel_of_a_server_side_subscription_leads_back(self, name):
        self.start()
        self.assertEqual(self.destination_of(self.subscribe_by_server(name)), name)

    def test_channel_has_its_usual_meaning_after_unsubscribing(self):
        self.start()
        channel = self.subscribe_by_server("a:b")
        self.client.ask(unsubscribe={"channel": channel})
        self.assertEqual(self.destination_of(channel), "a%253Ab")

    def test_own_subscription_keeps_its_channel(self):
        self.start()
        self.client.ask(subscribe={"channel": "a%3Ab"})
        self.assertEqual(self.destination_of(self.subscribe_by_server("a:b")), "a%253Ab")


class CableTests(FramedCase):
    protocol = "cable"

    def test_channel_that_a_pattern_has_shown_leads_back(self):
        client = self.door.connect()
        self.exchange(client, connect("bob"))
        self.core.node.subscribe_user("default", "bob", "user.*")
        self.native.send(kinds.PUBLISH, "user.a%2Eb", b"x")
        packet = self.exchange(client)
        self.native.send(kinds.SUBSCRIBE, "**")
        self.exchange(client, packet)
        self.assertEqual([event.name for event in self.native.receive(kinds.EVENT)], ["user.a%2Eb"])

    @given(any_names, st.booleans())
    @example("user.a%2Eb", True)
    @example("user.a%2Eb", False)
    @runs(60)
    def test_channel_of_a_member_leads_back(self, name, is_member_at_login):
        self.setUp()
        client = self.door.connect()
        if not is_member_at_login:
            self.exchange(client, connect("bob"))
        self.core.node.subscribe_user("default", "bob", name)
        if is_member_at_login:
            self.exchange(client, connect("bob"))

        self.native.send(kinds.PUBLISH, name, b"x")
        packet = self.exchange(client)
        self.assertEqual(packets.Reader(packet).type, packets.MESSAGE)
        self.native.send(kinds.SUBSCRIBE, "**")
        self.exchange(client, packet)  # Cable's messages have the same form in both directions.
        self.assertEqual([event.name for event in self.native.receive(kinds.EVENT)], [name])
