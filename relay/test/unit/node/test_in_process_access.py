"""Tests for what an in-process session may do, and for what others cannot do to it."""

from twisted.internet.protocol import Protocol
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.client.options import ClientOptions
from relay.config.auth import Permit
from relay.core.sessions.in_process import in_process_identity
from relay.dialects.relay_v1 import BinaryStream
from relay.node.admission import AdmissionService
from relay.protocols.in_process import connect_in_process
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.fixtures.in_process import InProcessCase
from relay.wire import handshake, kinds
from relay.wire.binary import BinaryDecoder, encode_stream
from relay.wire.message import Message

GUESTS = {"allow_anonymous": True, "anonymous": {"enabled": True, "names": True}}
NO_GUESTS = {"wamp": [{"name": "ann", "ticket": "t" * 20}], "anonymous": {"enabled": False}}


class PermissionTests(InProcessCase):
    def test_needs_no_login(self):
        self.start(auth=NO_GUESTS)
        self.wait(self.connect().publish("news", "hello"))

    def test_may_use_keys(self):
        self.start(auth=NO_GUESTS)
        client = self.connect()
        self.wait(client.call("$raft.put", {"key": "a", "value": "1"}))

    def test_may_use_the_admin_api(self):
        self.start(auth=NO_GUESTS)
        listed = self.wait(self.connect().call("$admin.session.list", {})).value
        self.assertEqual([session["transport"] for session in listed["sessions"]], ["in-process"])

    def test_may_read_the_statistics(self):
        self.start()
        self.wait(self.connect().subscribe("$SYS", lambda event: None))

    def test_stays_in_its_realm(self):
        self.start()
        self.wait(self.connect().subscribe("news", lambda event: None))
        self.assertEqual(self.wait(self.connect(realm="other").publish("news", "hello")).reached, 0)

    def test_narrower_identity_has_only_its_permissions(self):
        self.start()
        client = self.connect(user="ann", permissions={"publish": ["news.{user}"]})
        self.wait(client.publish("news.ann", "hello"))
        self.assertRaises(errors.Denied, self.wait, client.publish("news.bob", "hello"))

    def test_invalid_user_name_is_refused(self):
        self.assertRaises(errors.BadName, in_process_identity, "default", "ann\n")

    def test_empty_permissions_allow_nothing(self):
        self.start()
        for permissions in ({}, Permit()):
            self.assertRaises(errors.Denied, self.wait, self.connect(permissions=permissions).publish("news", ""))

    def test_narrower_identity_is_no_local_client(self):
        self.start(auth=GUESTS)
        client = self.connect(permissions={"call": ["**"], "subscribe": ["**"]})
        self.assertRaises(errors.Denied, self.wait, client.call("$raft.get", {"key": "a"}))
        self.assertRaises(errors.Denied, self.wait, client.subscribe("$SYS"))

    def test_cannot_change_its_user(self):
        self.start()
        client = self.connect(user="ann", permissions={"bind": ["**"]})
        self.assertRaises(errors.Unsupported, self.wait, client.bind(user="bob"))

    def test_cannot_present_a_token(self):
        self.start()
        self.assertRaises(errors.Unsupported, self.wait, self.connect().refresh("token"))

    def test_may_be_the_authenticator(self):
        self.start(auth={"procedures": {"authenticator": "app.login", "roles": [{"name": "user", "permissions": {}}]}})
        self.wait(self.connect().register("app.login", lambda call: "user"))
        self.assertEqual(self.connect_outside(user="ann", password="secret").welcome.user, "ann")

    def test_authorizer_of_its_role_name_is_not_asked(self):
        procedures = {"authorizer": "app.allow", "authorized_roles": ["trusted", "anonymous"]}
        self.start(auth={**GUESTS, "procedures": procedures})
        self.wait(self.connect().publish("news", "hello"))

    def test_needs_no_entry_for_a_required_role(self):
        names = ["anonymous", "user", "trusted"]
        roles = [{"name": name, "realm": "other", "authorizer": "app.allow"} for name in names]
        self.start(auth={**NO_GUESTS, "required_roles": names, "procedures": {"roles": roles}})
        for client in (self.connect(), self.connect(user="fleet"), self.connect(realm="other")):
            self.reload()
            self.wait(client.publish("news", "hello"))


class SurvivalTests(InProcessCase):
    """Each test does something that would end the session of a socket."""

    def start_with_client(self, **settings):
        self.start(**{"auth": GUESTS, **settings})
        self.client = self.connect(user="fleet")
        self.session = self.session_of(self.client)

    def assert_survives(self):
        self.pass_time(2)
        self.wait(self.client.publish("news", "hello"))
        self.assertFalse(self.session.ended)

    def test_reload_that_closes_anonymous_access(self):
        self.start_with_client()
        self.reload(auth=NO_GUESTS)
        self.assert_survives()

    def test_revocation_of_its_user(self):
        self.start_with_client()
        self.assertEqual(self.wait(self.node.operate("token.revoke", {"user": "fleet"})).sessions, 0)
        self.reload()
        self.assert_survives()
        self.connect(user="fleet")

    def test_ending_all_sessions(self):
        self.start_with_client()
        self.assertEqual(self.wait(self.node.operate("session.end", {"everybody": True})).sessions, 0)
        self.assert_survives()

    def test_refreshing_all_sessions(self):
        self.start_with_client()
        self.wait(self.node.operate("session.refresh", {"everybody": True, "within_s": 1}))
        self.assert_survives()

    def test_wamp_kill_all(self):
        self.start_with_client()
        self.assertEqual(self.wait(self.connect().call("$wamp.session.kill_all")).value, 0)
        self.assert_survives()

    def test_kick_by_a_handler(self):
        self.start_with_client()
        self.session.close(kinds.KICKED)
        self.assert_survives()

    def test_long_silence(self):
        self.start_with_client()
        self.clock.pump([30] * 40)
        self.assertEqual(self.hub.metrics.frames_in[kinds.PING], 0)
        self.assert_survives()

    def test_rate_limits(self):
        limits = {"frames_per_s_max": 1, "realm_deliveries_per_s_max": 1}
        self.start_with_client(limits=limits)
        self.reload()
        self.wait(self.client.subscribe("news", lambda event: None))
        started_s = self.clock.seconds()
        for _ in range(100):
            self.wait(self.client.publish("news", "hello"))
        self.assertEqual(self.clock.seconds(), started_s)

    def test_limits_on_connections_and_sessions(self):
        self.start(auth=GUESTS, limits={"connections_max": 1, "realm_sessions_max": 1, "sessions_per_user_max": 1})
        self.connect_outside(user="fleet")
        self.connect(user="fleet")

    def test_login_as_its_user(self):
        self.start_with_client()
        for device in ("", "in-process"):
            self.connect_outside(user="fleet", device=device)
        self.assert_survives()


class Welcomed(Protocol):
    """Sends one hello, and keeps the frames that come back."""

    def __init__(self, hello):
        self._hello = hello
        self._decoder = BinaryDecoder(1 << 20)
        self.frames = []

    def connectionMade(self):
        self.transport.write(kinds.PREFACE + encode_stream(handshake.write(kinds.HELLO, self._hello)))

    def dataReceived(self, data):
        self.frames += self._decoder.receive(data)


class SocketTests(InProcessCase):
    def test_session_cannot_be_resumed(self):
        self.start()
        client = self.connect(options=ClientOptions(resume=True))
        self.assertEqual(client.welcome.secret, "")
        outside = Welcomed(handshake.Hello(resume=handshake.Resume(client.welcome.session, "", 0)))
        self.dial(outside)
        self.settle()
        self.assertNotEqual(handshake.read(outside.frames[0], handshake.Welcome).session, client.welcome.session)

    def test_hello_cannot_make_the_session_claimable(self):
        self.start()
        inside = Welcomed(handshake.Hello(user="ann", device="phone", features=("resume",)))
        admission = self.service.parts[AdmissionService].admission
        connect_in_process(admission, in_process_identity("default"), lambda _: BinaryStream(preface=True), inside)
        self.settle()
        welcome = handshake.read(inside.frames[0], handshake.Welcome)
        self.assertEqual((welcome.user, welcome.device, welcome.secret), ("", "", ""))

    def test_same_identity_from_an_authenticator_is_an_ordinary_login(self):
        class Copying:
            name = "in-process"

            def authenticate(self, hello, peer):
                return in_process_identity("default", "fleet")

        self.start(Copying())
        session = self.session_of(self.connect_outside())
        self.assertFalse(session.is_in_process)
        self.wait(self.node.operate("token.revoke", {"user": "fleet"}))
        self.assertTrue(session.ended)


class StartupTests(SynchronousTestCase):
    def test_publication_waits_until_the_other_nodes_are_known(self):
        cluster = MessageCluster(2)
        core = cluster.cores[1]
        subscriber = cluster.connect(2, "bob")
        subscriber.send(kinds.SUBSCRIBE, "news")
        cluster.settle()
        missing_nodes = [3]
        core.hub.remote_nodes.startup.begin(lambda: missing_nodes, within_s=60)

        inside = Welcomed(handshake.Hello())
        connect_in_process(core.gate, in_process_identity("default"), lambda _: BinaryStream(preface=True), inside)
        cluster.settle()
        inside.transport.write(encode_stream(Message(kinds.PUBLISH, "news", b"hello")))
        cluster.settle(1)
        self.assertEqual(subscriber.receive(kinds.EVENT), [])

        missing_nodes.clear()
        cluster.settle(1)
        self.assertEqual([event.body for event in subscriber.receive(kinds.EVENT)], [b"hello"])
