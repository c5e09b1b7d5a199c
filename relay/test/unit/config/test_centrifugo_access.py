"""Tests what Centrifuge clients may do after a Centrifugo configuration has been imported."""

from __future__ import annotations

import json
from pathlib import Path

import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.compat.centrifuge.importer import convert
from relay.compat.centrifuge.protocol.codes import BAD_REQUEST, DENIED, NOT_AVAILABLE, UNKNOWN_CHANNEL
from relay.config import Config
from relay.core.auth.grant import pattern_lists, permit_from_lists
from relay.node.checks.auth import access_warnings
from relay.node.checks.config import problems
from relay.test.support.fixtures.centrifuge import CentrifugeClient
from relay.test.support.fixtures.configured_core import ConfiguredCore
from relay.test.support.fixtures.token import SECRET, sign

OK = 0
URL = "http://127.0.0.1:1/"
HISTORY = {"history_size": 5, "history_ttl": "1m"}


def error_code(client, command, channel="a", **fields):
    reply = client.ask(**{command: {"channel": channel, "data": 1, **fields}})
    return reply["error"]["code"] if "error" in reply else OK


class ImportedCase(SynchronousTestCase):
    def convert(self, text):
        path = Path(self.mktemp() + ".json")
        path.write_text(text, "utf-8")
        settings, _ = convert(str(path))
        return msgspec.convert(settings, Config)

    def start(self, **settings):
        self.config = self.convert(json.dumps({"token_hmac_secret_key": SECRET, **settings}))
        self.assertEqual(problems(self.config), [])
        self.assertEqual(self.config.listeners[0].deny, ())
        self.node = ConfiguredCore(self.config)

    def connect(self, user="7", **claims):
        return self.node.client(token=sign({"sub": user, **claims}))

    def subscriber(self):
        client = self.connect()
        self.assertEqual(error_code(client, "subscribe", token=sign({"sub": "7", "channel": "a"})), OK)
        return client


class AccessTests(ImportedCase):
    def test_channel_names(self):
        namespaces = [
            {"name": "inbox", "allow_user_limited_channels": True},
            {"name": "id", "allow_subscribe_for_client": True, "channel_regex": r"^\d+$"},
            {"name": "cel", "allow_subscribe_for_client": True, "subscribe_cel": "false"},
        ]
        self.start(allow_subscribe_for_client=True, allow_user_limited_channels=True, namespaces=namespaces)
        client = self.connect()
        expected = {
            "news": OK,
            "$news": DENIED,
            "news#8": DENIED,
            "inbox:user#8,7": OK,
            "inbox:user#77": DENIED,
            "inbox:user": DENIED,
            "id:1": OK,
            "id:x": BAD_REQUEST,
            "cel:1": NOT_AVAILABLE,
            "typo:1": UNKNOWN_CHANNEL,
        }
        self.assertEqual({channel: error_code(client, "subscribe", channel) for channel in expected}, expected)

    def test_subscriber_permissions_last_as_long_as_the_subscription(self):
        for command in ("publish", "history", "presence"):
            self.start(presence=True, **HISTORY, **{f"allow_{command}_for_subscriber": True})
            client = self.subscriber()
            self.assertEqual(error_code(client, command), OK)
            client.ask(unsubscribe={"channel": "a"})
            self.assertEqual(error_code(client, command), DENIED)

    def test_history_and_presence_can_be_for_the_back_end_only(self):
        self.start(presence=True, force_recovery=True, **HISTORY)
        (rule,) = self.config.channels
        self.assertEqual((rule.presence, rule.history.messages_max), (True, 5))
        self.assertEqual(error_code(self.subscriber(), "history"), DENIED)
        self.assertEqual(error_code(self.subscriber(), "presence"), DENIED)

    def test_recovery_needs_its_option(self):
        for is_allowed in (True, False):
            self.start(
                allow_subscribe_for_client=True, allow_publish_for_client=True, allow_recovery=is_allowed, **HISTORY
            )
            client = self.connect()
            client.ask(publish={"channel": "a", "data": 1})
            client.send({"id": 9, "subscribe": {"channel": "a", "recover": True}})
            reply, *publications = client.receive()
            self.assertIn("subscribe", reply)
            self.assertEqual(bool(publications), is_allowed)

    def test_guest_token_gets_anonymous_permissions(self):
        self.start(allow_subscribe_for_client=True, allow_subscribe_for_anonymous=True, allow_publish_for_client=True)
        guest = self.connect("")
        self.assertEqual(error_code(guest, "subscribe"), OK)
        self.assertEqual(error_code(guest, "publish"), DENIED)

    def test_user_cannot_use_a_guest_subscription_token(self):
        self.start()
        self.assertEqual(error_code(self.connect(), "subscribe", token=sign({"sub": "", "channel": "a"})), DENIED)

    def test_server_side_subscriptions_need_no_permission(self):
        self.start(user_subscribe_to_personal=True, client_stale_close_delay="20s")
        self.assertEqual(self.connect(channels=["a"], subs={"b": {}}).welcome["subs"].keys(), {"a", "b", "#7"})

    def test_forced_join_events(self):
        self.start(join_leave=True, force_push_join_leave=True)
        first = self.subscriber()
        second = self.subscriber()
        (event,) = first.receive()
        self.assertEqual(event["push"]["join"]["info"]["client"], second.welcome["client"])

    def test_publication_has_connection_info(self):
        self.start(allow_publish_for_client=True)
        subscriber = self.subscriber()
        self.connect(info={"name": "Ann"}).ask(publish={"channel": "a", "data": 1})
        (event,) = subscriber.receive()
        self.assertEqual(event["push"]["pub"]["info"]["conn_info"], {"name": "Ann"})


class TokenTests(ImportedCase):
    other_secret = "o" * 64

    def start_with_separate_key(self):
        self.start(separate_subscription_token_config=True, subscription_token_hmac_secret_key=self.other_secret)

    def can_connect(self, token):
        client = CentrifugeClient(self.node)
        client.send({"id": 1, "connect": {"token": token}})
        return any("connect" in reply for reply in client.receive())

    def test_every_hmac_algorithm_is_accepted(self):
        self.start(token_hmac_secret_key=self.other_secret)
        for algorithm in ("HS256", "HS384", "HS512"):
            self.assertTrue(self.can_connect(sign({"sub": "7"}, algorithm, self.other_secret)), algorithm)

    def test_audience_is_ignored_by_default(self):
        self.start()
        self.assertTrue(self.can_connect(sign({"sub": "7", "aud": "shop"})))

    def test_subscription_needs_the_separate_key(self):
        self.start_with_separate_key()
        claims = {"sub": "7", "channel": "a"}
        self.assertEqual(error_code(self.connect(), "subscribe", token=sign(claims, key=self.other_secret)), OK)
        self.assertEqual(error_code(self.connect(), "subscribe", token=sign(claims)), DENIED)

    def test_subscription_key_cannot_log_in(self):
        self.start_with_separate_key()
        self.assertFalse(self.can_connect(sign({"sub": "7"}, key=self.other_secret)))


class FileTests(ImportedCase):
    def test_missing_secret_keeps_the_permissions(self):
        (issuer,) = self.convert('{"allow_subscribe_for_client": true}').auth.jwt
        self.assertEqual(issuer.secret.env, "CENTRIFUGO_TOKEN_HMAC_SECRET_KEY")
        self.assertEqual((issuer.permissions.subscribe, issuer.permissions.publish), (("*",), ()))

    def test_short_secret_is_accepted_with_a_warning(self):
        self.start(token_hmac_secret_key="secret")
        (warning,) = access_warnings(self.config)
        self.assertIn("short secret", warning)

    def test_closed_listener_causes_a_warning(self):
        (warning,) = access_warnings(self.convert('{"future": 1}'))
        self.assertIn("nobody can use web", warning)

    def test_disabled_section_is_ignored(self):
        self.assertEqual(self.convert('{"future": {"enabled": false, "limit": 1}}').listeners[0].deny, ())

    def test_postgres_consumer_becomes_a_bridge(self):
        consumer = {"name": "db", "type": "postgresql", "postgresql": {"dsn": "dbname=a", "outbox_table_name": "box"}}
        consumers = [consumer, consumer | {"disabled": True}, {"type": "kafka"}]
        (bridge,) = self.convert(json.dumps({"consumers": consumers})).bridges
        (source,) = bridge.sources
        self.assertEqual((bridge.dsn, source.topic, source.format), ("dbname=a", "box", "centrifugo"))

    def test_placeholder_is_not_used_as_a_secret(self):
        config = self.convert('{"token_hmac_secret_key": "${SECRET}", "api_key": "${KEY}"}')
        self.assertEqual((config.auth.jwt[0].secret.env, config.api.keys), ("SECRET", ()))

    def test_permissions_fit_the_flat_lists_of_the_admin_api(self):
        permit = self.convert('{"allow_publish_for_subscriber": true}').auth.jwt[0].permissions
        lists = msgspec.convert(dict(pattern_lists(permit)), dict[str, tuple[str, ...]])
        self.assertEqual(permit_from_lists(lists), permit)

    def test_go_syntax(self):
        (rule,) = self.convert(
            '{"history_size": 1, "history_size": "2", "history_ttl": ".5m", "presence": "T"}'
        ).channels
        self.assertEqual((rule.history.messages_max, rule.history.age_s_max, rule.presence), (2, 30, True))


class ProxyTests(ImportedCase):
    def setUp(self):
        endpoints = {f"proxy_{kind}_endpoint": URL for kind in ("connect", "subscribe", "rpc")}
        self.start(proxy_subscribe=True, **endpoints)

    def request(self, client, command, **response):
        client.send({"id": 9, **command})
        self.node.respond(**response)
        return client.receive()

    def test_connect(self):
        result = {"user": "7", "channels": ["a"], "data": [1]}
        (reply,) = self.request(CentrifugeClient(self.node), {"connect": {"data": "hi"}}, result=result)
        self.assertEqual(self.node.last_request()["data"], "hi")
        self.assertEqual((reply["connect"]["subs"], reply["connect"]["data"]), ({"a": {}}, [1]))

    def test_connect_is_rejected_with_the_given_close_code(self):
        client = CentrifugeClient(self.node)
        self.request(client, {"connect": {}}, disconnect={"code": 4501})
        self.assertEqual(client.closed, 4501)

    def test_subscribe_data(self):
        (reply,) = self.request(self.connect(), {"subscribe": {"channel": "a", "data": 1}}, result={"data": 2})
        self.assertEqual((self.node.last_request()["data"], reply["subscribe"]["data"]), (1, 2))

    def test_error_reaches_the_client(self):
        error = {"code": 403, "message": "not yet", "temporary": True}
        for key in ("error", "Error"):
            (reply,) = self.request(self.connect(), {"subscribe": {"channel": "a"}}, **{key: error})
            self.assertEqual(reply["error"], error)

    def test_rpc(self):
        (reply,) = self.request(self.connect(meta=[1]), {"rpc": {"method": "a:b"}}, result={"data": 2})
        request = self.node.last_request()
        self.assertEqual((request["method"], request["meta"], reply["rpc"]), ("a:b", [1], {"data": 2}))


class HealthNoteTests(SynchronousTestCase):
    def notes_on_health(self, **settings):
        path = Path(self.mktemp() + ".json")
        path.write_text(json.dumps(settings), "utf-8")
        _, notes = convert(str(path))
        return [note for note in notes if "health" in note]

    def test_version_5(self):
        (note,) = self.notes_on_health(health=True)
        self.assertEqual(note, "health: relay answers health checks at /healthz; point the probes of /health there")

    def test_version_6_with_its_own_path(self):
        (note,) = self.notes_on_health(http_server={"port": 1}, health={"enabled": True, "handler_prefix": "/up"})
        self.assertIn("/healthz; point the probes of /up there", note)

    def test_disabled_check_needs_no_note(self):
        self.assertEqual(self.notes_on_health(health=False), [])
