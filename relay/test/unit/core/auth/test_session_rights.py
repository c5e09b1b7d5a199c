"""Tests that a session loses its subscriptions and other grants when its credential no longer allows them.

The cases cover bind, refresh, revocation, reload, restart and migration.
"""

from __future__ import annotations

import base64
import hashlib
from functools import partial
from types import SimpleNamespace

import attrs
import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay import errors
from relay.admin.dispatcher import AdminDispatcher
from relay.app import Application
from relay.config import ChannelRule
from relay.config.auth import EVERYTHING, Anonymous, KeyUser, Permit, StaticUser
from relay.config.direct import Direct, Turn
from relay.core.collaborators import HubCollaborators
from relay.core.permissions import Permissions
from relay.core.rpc.system_access import SystemProcedureGuard
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.core.sessions.stored.persistence import CORE_PART, decode_core_state
from relay.core.system_topics import NAME as SYSTEM
from relay.core.system_topics import SystemTopics
from relay.node.core import CoreService
from relay.node.nat.direct import DirectPathService
from relay.node.single_process import SingleProcess
from relay.test.support.clusters.message_cluster import MessageCluster
from relay.test.support.clusters.migration import MigratingClient
from relay.test.support.fixtures.core import Core, FakeClient
from relay.test.support.fixtures.credentials import ALL, CONFIG, Credentials, issuer, token
from relay.test.support.fixtures.mqtt import MqttNode
from relay.test.support.fixtures.rooms import RoomCase
from relay.test.support.fixtures.session_rights import UNDO, RightsCase
from relay.test.support.fixtures.session_store import FakeSessionStore
from relay.test.support.fixtures.token import sign
from relay.test.support.fixtures.turn import TurnHarness
from relay.test.support.fixtures.uploads import Services
from relay.test.support.fixtures.wamp import WampNode
from relay.wire import kinds

WIDE = {"subscribe": ["secret.**"], "register": ["secret.**"], "consume": ["secret.**"], "presence": ["**"]}
HELD = (
    (kinds.SUBSCRIBE, "secret.a"),
    (kinds.SUBSCRIBE, "$group.g.secret.b"),
    (kinds.SUBSCRIBE, "$user.bob"),
    (kinds.REGISTER, "secret.c"),
    (kinds.CONSUME, "secret.d"),
)


def hashed(password):
    salt = b"0123456789abcdef"
    key = hashlib.scrypt(password.encode(), salt=salt, n=1024, r=8, p=1, dklen=32)
    return "scrypt$1024$8$1$" + "$".join(base64.b64encode(part).decode() for part in (salt, key))


class TurnCredentialTests(RightsCase):
    def test_expire_no_later_than_the_token(self):
        hub = self.core.hub
        turn = Turn(addresses=("192.0.2.1",))
        application = Application(self.core.node, hub.config.handlers, self.core.clock, hub.metrics)
        self.addCleanup(application.stop)
        core = SimpleNamespace(hub=hub, node_api=None, hooks=set(), provide=partial(application.add, own=True))
        core.dispatcher = AdminDispatcher(self.core.clock)
        node = Services({CoreService: core})
        node.config = msgspec.structs.replace(CONFIG, direct=Direct(turn=turn))
        node.reactor = self.core.clock
        node.process = SingleProcess()
        node.collaborators = HubCollaborators
        service = DirectPathService(node)
        service.turn = TurnHarness(credentials_s=turn.credentials_s).server
        hub.add_local_providers(application.providers())

        now = hub.unix_time()
        for claims, lifetime_s in (({"exp": now + 300}, 300), ({"exp": now + 9000}, 3600), ({}, 3600)):
            guest = self.core.connect(token=token("ann", ALL, **claims))
            reply = msgspec.json.decode(self.ask(guest, kinds.PULL, "$turn.credentials").body)
            self.assertEqual(reply["expires_in_s"], lifetime_s)
            account, _, _ = reply["username"].partition("?")
            self.assertEqual(account, f"{1000 + lifetime_s}:default/ann")  # the server's clock is at 1000


class IdentityChangeTests(RightsCase):
    def holder(self, credential):
        guest = self.core.connect(token=credential)
        for kind, name in HELD:
            self.succeeds(guest, kind, name)
        self.session = guest.connection.session
        return guest

    def assert_holds_nothing(self, guest):
        self.assertEqual(self.ended(guest), {(UNDO[kind], name) for kind, name in HELD})
        session = self.session
        router = self.core.router
        self.assertEqual((session.subscriptions, session.registrations), ({}, {}))
        self.assertEqual(router.channels.shared_subscriptions.names_of(session), ())
        self.assertFalse(router.queues.sessions.consumes(session))

    def test_refresh_with_a_narrower_token(self):
        guest = self.holder(token("ann", WIDE))
        self.succeeds(guest, kinds.REFRESH, body={"token": token("ann", {})})
        self.assert_holds_nothing(guest)

    def test_bind_to_another_token(self):
        guest = self.holder(token("ann", WIDE))
        self.succeeds(guest, kinds.BIND, body={"token": token("eve", {})})
        self.assert_holds_nothing(guest)

    def test_reload_with_narrower_permissions(self):
        guest = self.holder(token("ann"))
        self.node.reload(jwt=issuer(permissions={}))
        self.assert_holds_nothing(guest)

    def test_rights_that_are_still_allowed_stay(self):
        guest = self.holder(token("ann", WIDE))
        self.succeeds(guest, kinds.REFRESH, body={"token": token("ann", WIDE | {"register": []})})
        self.assertEqual(self.ended(guest), {(kinds.UNREGISTER, "secret.c")})

    def test_unbinding_ends_what_depended_on_the_user_name(self):
        guest = self.core.connect(token=token("ann", {"subscribe": ["inbox.{user}"], "bind": ["{user}"]}))
        self.succeeds(guest, kinds.SUBSCRIBE, "inbox.ann")
        self.succeeds(guest, kinds.BIND, body={})
        self.assertEqual(self.ended(guest), {(kinds.UNSUBSCRIBE, "inbox.ann")})

    def test_watching_presence_needs_its_permission(self):
        guest = self.core.connect(token=token("ann", WIDE))
        self.succeeds(guest, kinds.SUBSCRIBE, "secret.a", {"presence": True})
        self.succeeds(guest, kinds.REFRESH, body={"token": token("ann", {"subscribe": ["**"]})})
        self.assertEqual(self.ended(guest), {(kinds.UNSUBSCRIBE, "secret.a")})

    def test_server_side_subscriptions_stay(self):
        self.core.sessions.memberships.join("default", "ann", "secret.member", "")
        guest = self.core.connect(token=token("ann", WIDE))
        self.succeeds(guest, kinds.REFRESH, body={"token": token("ann", {})})
        self.assertEqual(list(guest.connection.session.subscriptions), ["secret.member"])

    def options_of_automatic_subscription_after_refresh(self, permit):
        self.core.sessions.memberships.join("default", "ann", "secret.member", "")
        guest = self.core.connect(token=token("ann", WIDE))
        self.succeeds(guest, kinds.SUBSCRIBE, "secret.member", body={"presence": True, "tags": {"floor": "1"}})
        self.succeeds(guest, kinds.REFRESH, body={"token": token("ann", permit)})
        return guest.connection.session.subscriptions["secret.member"].options

    def test_automatic_subscription_keeps_the_options_of_its_client(self):
        options = self.options_of_automatic_subscription_after_refresh(WIDE)
        self.assertEqual((options.presence, options.tags), (True, {"floor": "1"}))

    def test_automatic_subscription_loses_presence_with_the_permission(self):
        options = self.options_of_automatic_subscription_after_refresh({})
        self.assertEqual((options.presence, options.tags), (False, {"floor": "1"}))

    def test_system_topics(self):
        self.core.hub.system_channels[SYSTEM] = SystemTopics(self.core.hub, lambda: "1", {}).subscribe
        guest = self.core.connect(token=token("ann", {"subscribe": [f"{SYSTEM}.**"]}))
        guest.peer.local = False
        self.succeeds(guest, kinds.SUBSCRIBE, SYSTEM)
        self.core.pass_time(0.1)
        self.succeeds(guest, kinds.REFRESH, body={"token": token("ann", {})})
        self.assertEqual(self.ended(guest), {(kinds.UNSUBSCRIBE, SYSTEM)})
        self.core.pass_time(30)
        self.assertEqual(guest.receive(kinds.EVENT), [])

    def test_open_call_to_a_builtin_procedure(self):
        class Watch:
            def pull(self, session, message, answer):
                answer.reply(b"first", kinds.RAW, more=True)

        self.core.hub.system_procedure_guards["$own"] = SystemProcedureGuard("$own", local=False)
        self.core.hub.add_local_providers({"$own.watch": Watch()})
        guest = self.core.connect(token=token("ann", {"call": ["$own.**"]}))
        seq = guest.send(kinds.PULL, "$own.watch")
        guest.inbox.clear()
        self.succeeds(guest, kinds.REFRESH, body={"token": token("ann", {"call": ["**"]})})
        self.assertEqual(guest.reply_to(seq).get(kinds.ERROR_CODE), errors.Denied.code)

    def test_wamp_subscriptions_registrations_and_meta_topics(self):
        self.node.reload(allow_anonymous=True, anonymous=Anonymous(permissions=EVERYTHING))
        client = WampNode(self.core).client()
        session = next(iter(self.core.hub.sessions.values()))
        client.subscribe("secret", match="prefix")
        client.subscribe("wamp.session.on_join")
        client.register("secret.c")

        self.node.reload(anonymous=Anonymous(permissions=Permit()))
        client.receive()
        self.core.connect(token=token("boss", ALL, realm=session.realm.name)).send(kinds.PUBLISH, "secret.a", {})
        self.assertEqual((client.receive(), session.subscriptions, session.registrations), ([], {}, {}))


class RevocationTests(RightsCase):
    def test_unbound_session_keeps_its_user(self):
        guest = self.core.connect(token=token("cy", WIDE | {"bind": ["{user}"]}))
        self.succeeds(guest, kinds.BIND, body={})
        self.assertEqual(self.node.revoke(user="cy"), 1)
        self.assertEqual(guest.peer.closed, kinds.REVOKED)

    def test_will_of_a_revoked_session_is_not_published(self):
        listener = self.core.connect(token=token("bob"))
        guest = self.core.connect(token=token("eve", jti="stolen"))
        self.succeeds(listener, kinds.SUBSCRIBE, "door")
        self.succeeds(guest, kinds.WILL, "door", b"open")
        self.assertEqual(self.node.revoke(token="stolen"), 1)
        self.assertEqual(listener.receive(kinds.EVENT), [])

    def assert_refused_after(self, seconds, credential):
        self.core.wall_offset_s += seconds
        guest = FakeClient(self.core)
        guest.send(kinds.HELLO, body={"token": credential}, seq=0)
        self.assertIn("revoked", guest.goodbye().text)

    def test_revocation_outlasts_a_shortened_session(self):
        stolen = token("ann", jti="stolen", exp=self.core.hub.unix_time() + 3600)
        self.core.connect(token=stolen)
        self.node.ask("session.refresh", user="ann", within_s=60)
        self.node.revoke(token="stolen")
        self.assert_refused_after(3000, stolen)

    def test_revocation_covers_the_leeway(self):
        self.node.reload(jwt=issuer(leeway_s=30))
        expires_at = int(self.core.hub.unix_time()) + 60
        self.node.revoke(token="stolen", expires_at=expires_at)
        self.assert_refused_after(80, token("ann", jti="stolen", exp=expires_at))

    def test_second_revocation_does_not_shorten_the_first(self):
        self.node.revoke(token="stolen")
        self.node.revoke(token="stolen", expires_at=int(self.core.hub.unix_time()) + 1)
        self.assert_refused_after(100, token("ann", jti="stolen"))


class ReloadTests(RightsCase):
    def test_cached_decisions_are_dropped(self):
        guest = self.core.connect(token=token("ann"))
        before = guest.connection.session.identity.permissions
        self.succeeds(guest, kinds.PUBLISH, "b.1")
        self.node.reload(jwt=issuer(permissions={"publish": ["a.*"]}))
        self.denied(guest, kinds.PUBLISH, "b.1")
        self.succeeds(guest, kinds.PUBLISH, "a.1")
        # A cache of verdicts may compare this object with the one that it last saw.
        self.assertIsNot(guest.connection.session.identity.permissions, before)

    def test_subscriptions_of_the_issuer_are_replaced(self):
        self.node.reload(jwt=issuer(subscriptions=["staff"]))
        guest = self.core.connect(token=token("ann", {}))
        self.node.reload(jwt=issuer(subscriptions=["user.{user}"]))
        self.assertEqual(list(guest.connection.session.subscriptions), ["user.ann"])

    def test_subscriptions_in_the_token_stay(self):
        self.node.reload(jwt=issuer(subscriptions=["staff"]))
        guest = self.core.connect(token=token("ann", {}, subscriptions=["staff"]))
        self.node.reload(jwt=issuer())
        self.assertEqual(list(guest.connection.session.subscriptions), ["staff"])

    def test_stored_identity_knows_which_subscriptions_were_configured(self):
        self.node.reload(jwt=issuer(subscriptions=["staff"]))
        identity = self.core.connect(token=token("ann", {})).connection.session.identity
        record = msgspec.msgpack.decode(msgspec.msgpack.encode(IdentityRecord.of(identity)), type=IdentityRecord)
        self.node.reload(jwt=issuer())
        self.assertEqual(self.core.sessions.rights.revalidate(record.identity()).subscriptions, ())

    def test_permissions_in_the_token_are_not_replaced(self):
        guest = self.core.connect(token=token("ann", {"publish": ["b.*"]}))
        self.node.reload(jwt=issuer(permissions={"publish": ["a.*"]}))
        self.succeeds(guest, kinds.PUBLISH, "b.1")
        self.denied(guest, kinds.PUBLISH, "a.1")

    def test_replaced_secret_requires_a_new_token(self):
        honest = self.core.connect(token=token("ann"))
        thief = self.core.connect(token=token("ann"))
        self.node.reload(jwt=issuer(secret="n" * 32), expiry_warning_s=2)
        self.assertEqual(len(honest.receive(kinds.REFRESH)), 1)
        self.succeeds(honest, kinds.REFRESH, body={"token": sign({"sub": "ann"}, key="n" * 32)})
        self.core.pass_time(3)
        self.assertEqual((honest.peer.closed, thief.peer.closed), (None, kinds.EXPIRED))

    def test_removing_the_last_issuer_ends_its_sessions(self):
        guest = self.core.connect(token=token("ann"))
        self.node.reload(jwt=())
        self.assertEqual(guest.peer.closed, kinds.REVOKED)

    def test_rotation_that_keeps_the_old_secret_ends_none(self):
        guest = self.core.connect(token=token("ann"))
        self.node.reload(jwt=issuer(secret="n" * 32) + issuer(name="old"))
        self.succeeds(guest, kinds.PUBLISH, "a")

    def test_removed_user_and_changed_password(self):
        users = {name: StaticUser(name=name, password_scrypt=hashed("secret")) for name in ("fired", "lost", "stays")}
        self.node.reload(static=tuple(users.values()))
        guests = {name: self.core.connect(name, password="secret") for name in users}
        self.node.reload(static=(users["stays"], StaticUser(name="lost", password_scrypt=hashed("another"))))
        closed = {name: guest.peer.closed for name, guest in guests.items()}
        self.assertEqual(closed, {"fired": kinds.REVOKED, "lost": kinds.REVOKED, "stays": None})

    def test_one_of_a_users_keys_is_removed(self):
        keys = tuple(KeyUser(name="ann", key=letter * 43 + "=") for letter in "AB")
        self.node.reload(keys=keys)
        guests = [FakeClient(self.core), FakeClient(self.core)]
        for guest, key_user in zip(guests, keys, strict=True):
            guest.peer.key = key_user.key
            guest.hello()
        self.node.reload(keys=keys[1:])
        self.assertEqual([guest.peer.closed for guest in guests], [kinds.REVOKED, None])

    def test_user_removed_from_subscribe_for(self):
        for users in (("ann", "bob"), ("bob",)):
            rule = ChannelRule(pattern="staff", subscribe_for=users)
            self.core.hub.reconfigure(msgspec.structs.replace(CONFIG, channels=(rule,)))
            self.node.reload()
            if "ann" in users:
                guests = [self.core.connect(token=token(user, {})) for user in users]
        self.assertEqual([self.ended(guest) for guest in guests], [{(kinds.UNSUBSCRIBE, "staff")}, set()])

    def test_anonymous_sessions(self):
        self.node.reload(order=("jwt", "anonymous"), anonymous=Anonymous(permissions=EVERYTHING))
        guest = self.core.connect()
        self.succeeds(guest, kinds.SUBSCRIBE, "b.1")
        self.node.reload(anonymous=Anonymous(permissions=Permit(subscribe=("a.*",))))
        self.assertEqual(self.ended(guest), {(kinds.UNSUBSCRIBE, "b.1")})
        self.node.reload(order=("jwt",))
        self.assertEqual(guest.peer.closed, kinds.REVOKED)

    def test_session_bound_by_a_permission_that_is_removed(self):
        self.node.reload(jwt=issuer(permissions={"bind": ["bob"]}))
        guest = self.core.connect(token=token("gateway"))
        self.succeeds(guest, kinds.BIND, body={"user": "bob"})
        self.node.reload(jwt=issuer(permissions={}))
        self.assertEqual(guest.peer.closed, kinds.REVOKED)

    def test_disconnected_session_is_not_resumed(self):
        guest = FakeClient(self.core)
        welcome = guest.hello(token=token("ann"), features=["resume"])
        guest.disconnect()
        self.node.reload(jwt=issuer(secret="n" * 32))
        again = FakeClient(self.core)
        resume = {"session": welcome.session, "secret": welcome.secret, "received": 0}
        again.send(kinds.HELLO, body={"resume": resume, "features": ["resume"]}, seq=0)
        self.assertEqual(again.peer.closed, kinds.UNAUTHORIZED)


class RemovedAutomaticSubscriptionTests(RightsCase):
    def setUp(self):
        super().setUp()
        self.guest = self.core.connect(token=token("ann", WIDE, subscriptions=["secret.a"]))

    def subscriptions_after(self, kind, credential):
        self.succeeds(self.guest, kind, body={"token": credential})
        return list(self.guest.connection.session.subscriptions)

    def test_ends_if_the_client_has_not_subscribed(self):
        self.assertEqual(self.subscriptions_after(kinds.REFRESH, token("ann", WIDE)), [])

    def test_own_subscription_stays(self):
        self.succeeds(self.guest, kinds.SUBSCRIBE, "secret.a")
        self.assertEqual(self.subscriptions_after(kinds.REFRESH, token("ann", WIDE)), ["secret.a"])

    def test_own_subscription_ends_with_an_error_without_the_permission(self):
        self.succeeds(self.guest, kinds.SUBSCRIBE, "secret.a")
        self.assertEqual(self.subscriptions_after(kinds.REFRESH, token("ann", {})), [])
        self.assertEqual(self.ended(self.guest), {(kinds.UNSUBSCRIBE, "secret.a")})

    def test_another_user_does_not_inherit_it(self):
        self.succeeds(self.guest, kinds.SUBSCRIBE, "secret.a")
        self.assertEqual(self.subscriptions_after(kinds.BIND, token("eve", WIDE)), [])


class StoredSessionTests(SynchronousTestCase):
    def setUp(self):
        self.disk = FakeSessionStore()
        self.directory = self.mktemp()
        self.start()

    def start(self, at=0.0, **auth):
        core = Core(CONFIG)
        core.wall_offset_s = at
        self.node = Credentials(self.directory, core)
        self.node.reload(**auth)
        self.mqtt = MqttNode(self.disk, core=core)

    def device(self, credential):
        client = self.mqtt.client("d", clean=False, user="dev", password=credential.encode())
        client.inbox = client.receive()[1:]
        return client

    def store(self, credential):
        client = self.device(credential)
        client.subscribe("secret/m", options=1)
        client.lose()

    def publish(self):
        self.node.core.connect(token=token("boss", ALL)).send(kinds.PUBLISH, "secret.m", b"news")
        self.mqtt.turn()

    def test_own_subscription_outlasts_an_automatic_one_after_a_restart(self):
        self.store(token("dev", WIDE, subscriptions=["secret.m", "secret.n"]))
        self.start()
        self.device(token("dev", WIDE))
        (session,) = self.node.core.hub.sessions.values()
        self.assertEqual(list(session.subscriptions), ["secret.m"])

    def test_revocation_after_a_restart(self):
        self.store(token("dev", jti="one"))
        self.start()
        self.assertEqual(self.node.revoke(token="one"), 1)
        self.mqtt.turn()
        self.assertEqual(self.disk.sessions, {})

    def test_configuration_changed_while_the_node_was_down(self):
        self.store(token("dev"))
        self.start(jwt=issuer(permissions={"subscribe": ["news"]}))
        (session,) = self.node.core.hub.sessions.values()
        self.assertEqual(session.subscriptions, {})

        self.mqtt.turn()
        self.start(jwt=())
        self.assertEqual(self.node.core.hub.sessions, {})

    def start_without_permissions(self):
        """Store a session that has one message waiting, and start a node that gives its user no permissions."""
        self.store(token("dev"))
        self.publish()
        self.start(jwt=issuer(permissions={}))
        self.node.reload()
        self.mqtt.turn()

    def test_start_without_permissions_destroys_nothing(self):
        self.start_without_permissions()
        self.start()
        client = self.device(token("dev"))
        self.assertEqual(len(client.inbox), 1)
        self.publish()
        self.assertEqual(len(client.receive()), 1)

    def test_device_that_returns_without_permissions_is_refused_and_loses_nothing(self):
        self.start_without_permissions()
        client = self.mqtt.client("d", clean=False, user="dev", password=token("dev").encode())
        self.assertEqual(len(client.receive()), 1)
        self.assertTrue(client.ended)
        self.node.reload(jwt=issuer())
        self.assertEqual(len(self.device(token("dev")).inbox), 1)

    def test_device_without_permissions_may_start_a_clean_session(self):
        self.start_without_permissions()
        client = self.mqtt.client("d", clean=True, user="dev", password=token("dev").encode())
        self.assertFalse(client.ended)

    def test_device_without_permissions_continues_with_the_channels_of_its_token(self):
        credential = token("dev", {}, subscriptions=["secret.m"])
        self.device(credential).lose()
        self.start()
        self.assertFalse(self.device(credential).ended)

    def test_device_that_returns_with_other_permissions_gets_nothing(self):
        self.start_without_permissions()
        self.publish()
        client = self.device(token("dev", {"subscribe": ["news"]}))
        self.publish()
        self.assertEqual(client.inbox + client.receive(), [])

    def test_session_that_awaits_permissions_has_none(self):
        self.start_without_permissions()
        (session,) = self.node.core.hub.sessions.values()
        self.assertFalse(session.identity.permissions.allows("publish", "secret.m"))

    def test_reload_without_permissions_ends_the_subscriptions(self):
        self.store(token("dev"))
        self.node.reload(jwt=issuer(permissions={}))
        (session,) = self.node.core.hub.sessions.values()
        self.assertEqual(session.subscriptions, {})

    def test_collected_messages_go_only_to_a_token_that_may_read_them(self):
        for permissions, count in (({}, 0), (WIDE, 1)):
            self.setUp()
            self.store(token("dev", WIDE))
            self.publish()
            self.start()
            client = self.device(token("dev", permissions))
            self.assertEqual(len(client.inbox), count)
            self.publish()
            self.assertEqual(len(client.receive()), count)

    def test_record_without_a_credential_is_restored(self):
        class Older(msgspec.Struct, array_like=True):
            permit: Permit
            away_s: float
            subscriptions: dict[str, object]
            groups: tuple[str, ...] = ()
            wills: tuple[object, ...] = ()

        self.store(token("dev", WIDE, jti="one"))
        (stored,) = self.disk.sessions.values()
        stored.parts[CORE_PART] = msgspec.msgpack.encode(msgspec.msgpack.decode(stored.parts[CORE_PART], type=Older))
        self.assertEqual(decode_core_state(stored.parts[CORE_PART]).credential, {})

        self.start()
        (session,) = self.node.core.hub.sessions.values()
        self.assertEqual(list(session.subscriptions), ["secret.m"])
        self.device(token("dev", {}))
        self.assertEqual(session.subscriptions, {})


class MigrationTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = MessageCluster(2, config=CONFIG)
        self.cluster.settle(1)
        self.nodes = {number: Credentials(self.mktemp(), core) for number, core in self.cluster.cores.items()}

    def traveller(self, credential, body=None):
        client = MigratingClient(self.cluster, 1, "ann", token=credential)
        client.client.send(kinds.SUBSCRIBE, "secret.a", body)
        self.cluster.settle(0.2)
        return client

    def test_own_subscription_outlasts_an_automatic_one_on_the_new_node(self):
        client = self.traveller(token("ann", WIDE, subscriptions=["secret.a", "secret.b"]))
        self.assertTrue(client.migrate_to(2).resumed)
        client.client.send(kinds.REFRESH, body={"token": token("ann", WIDE)})
        self.assertEqual(list(client.client.connection.session.subscriptions), ["secret.a"])

    def test_new_node_applies_its_own_configuration(self):
        client = self.traveller(token("ann"))
        self.nodes[2].reload(jwt=issuer(permissions={}))
        self.assertTrue(client.migrate_to(2).resumed)
        self.assertEqual(client.client.connection.session.subscriptions, {})

    def test_subscription_token_can_be_revoked_on_the_new_node(self):
        client = self.traveller(token("ann", {}), {"token": token("ann", channel="secret.a", jti="one")})
        self.assertTrue(client.migrate_to(2).resumed)
        session = client.client.connection.session
        self.assertEqual(list(session.subscriptions), ["secret.a"])
        self.nodes[2].revoke(token="one")
        self.assertEqual(session.subscriptions, {})


class RoomTests(RoomCase):
    def test_member_that_loses_the_permission_leaves(self):
        player = self.player("ann")
        player.join()
        player.read()
        core = self.nodes[-1].core
        session = player.client.connection.session
        core.sessions.rebind(session, attrs.evolve(session.identity, permissions=Permissions(Permit())))
        self.wait(3)
        (left,) = player.client.receive(kinds.PUSH)
        self.assertEqual(msgspec.json.decode(left.body)["name"], "denied")

    def test_permission_lost_while_joining(self):
        self.count = 3
        self.start()
        player = self.player("ann")
        core = self.nodes[-1].core
        session = player.client.connection.session
        seq = player.client.send(kinds.PULL, "$room.join", {"room": "game.*", "create": True})
        self.assertEqual(player.client.receive(kinds.REPLY), [])
        core.sessions.rebind(session, attrs.evolve(session.identity, permissions=Permissions(Permit())))
        self.assertRaises(errors.Denied, player.answer, seq)
        player.client.receive()
        self.wait(3)
        self.assertEqual(player.client.receive(), [])
