"""Tests the optional fields in the results of Centrifugo's proxy format."""

import attrs
import msgspec
from twisted.logger import capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.config.auth import Permit
from relay.core.permissions import permissions_for
from relay.test.support.fixtures.centrifuge import CentrifugeClient
from relay.test.support.fixtures.configured_core import ConfiguredCore
from relay.test.support.fixtures.core import FakeClient
from relay.wire import kinds

PROXY = {"url": "http://127.0.0.1:1/", "format": "centrifugo"}
CHANNELS = [{"pattern": "**", "history": {}}]


def pushes(messages, kind):
    return [message["push"][kind] for message in messages if kind in message.get("push", {})]


class PublishResultTests(SynchronousTestCase):
    def start(self):
        hooks = [PROXY | {"event": "publish"}]
        config = {"auth": {"allow_anonymous": True}, "http_hooks": hooks, "channels": CHANNELS}
        self.node = ConfiguredCore(msgspec.convert(config, Config))
        self.client = self.node.client()
        self.client.ask(subscribe={"channel": "news"})

    def publish(self, **result):
        self.client.send({"id": 9, "publish": {"channel": "news", "data": 1}})
        self.node.respond(result=result)
        return pushes(self.client.receive(), "pub")

    def test_tags_reach_subscribers(self):
        self.start()
        (publication,) = self.publish(tags={"lang": "en"})
        self.assertEqual(publication["tags"], {"lang": "en"})

    def test_idempotency_key_drops_a_repetition(self):
        self.start()
        self.assertEqual([len(self.publish(idempotency_key=key)) for key in "aab"], [1, 0, 1])

    def test_unsupported_field_is_reported_once(self):
        self.start()
        with capturedLogs() as events:
            self.publish(version=1, delta=False, tags={"lang": "en"})
            self.publish(version=2)
        self.assertEqual([event["field"] for event in events if "field" in event], ["version"])


class SubscribeResultTests(SynchronousTestCase):
    def publisher_info(self, result):
        """Return the infos in a client's publication, after the proxy has approved its subscription with ``result``."""
        config = {
            "auth": {"http": [PROXY | {"permissions": {"subscribe": ["**"], "publish": ["**"]}}]},
            "http_hooks": [PROXY | {"event": "subscribe"}],
        }
        node = ConfiguredCore(msgspec.convert(config, Config))
        client = CentrifugeClient(node)
        client.send({"id": 1, "connect": {}})
        node.respond(result={"user": "ann", "info": "Ann"})
        client.send({"id": 2, "subscribe": {"channel": "news"}})
        node.respond(result=result)
        client.send({"id": 3, "publish": {"channel": "news", "data": 1}})
        (publication,) = pushes(client.receive(), "pub")
        return publication["info"].get("conn_info"), publication["info"].get("chan_info")

    def test_info_reaches_publications(self):
        self.assertEqual(self.publisher_info({"info": "editor"}), ("Ann", "editor"))

    def test_result_without_info_leaves_that_of_the_connection(self):
        self.assertEqual(self.publisher_info({}), ("Ann", None))


class ConnectResultTests(SynchronousTestCase):
    def start(self, **permissions):
        namespaces = [{"name": "", "force_join_leave": True}]
        settings = {
            "auth": {"http": [PROXY | {"permissions": permissions}]},
            "listeners": [{"address": "127.0.0.1:1", "centrifuge": {"namespaces": namespaces}}],
            "channels": CHANNELS,
        }
        self.node = ConfiguredCore(msgspec.convert(settings, Config))
        self.core = self.node.core

    def connect(self, listed, **command):
        """Return a client to which the proxy gives ``listed``. ``later`` has what followed its connect reply."""
        client = CentrifugeClient(self.node)
        client.send({"id": 1, "connect": command})
        self.node.respond(result={"user": "ann", "subs": listed})
        reply, *client.later = client.receive()
        client.welcome = reply["connect"]
        return client

    def recover(self, channel="news", name="news"):
        epoch = self.connect({channel: {}}).welcome["subs"][channel]["epoch"]
        self.core.node.publish(name, {"n": 1})
        client = self.connect({channel: {}}, subs={channel: {"recover": True, "epoch": epoch}})
        return [publication["data"] for publication in pushes(client.later, "pub")]

    def joins_after_new_permissions(self, permit):
        self.start(presence=["news"])
        client = self.connect({"news": {}})
        session = self.core.hub.sessions[client.welcome["client"]]
        identity = attrs.evolve(session.identity, permissions=permissions_for(permit, "ann"))
        self.core.sessions.replace_identity(session, identity)
        self.connect({"news": {}})
        return pushes(client.receive(), "join")

    def test_request_names_the_session(self):
        self.start()
        self.assertEqual(self.connect({}).welcome["client"], self.node.last_request()["client"])

    def test_request_names_the_session_of_a_native_client(self):
        self.start()
        FakeClient(self.core).send(kinds.HELLO, "", {}, seq=0)
        self.node.respond(result={"user": "ann"})
        self.assertEqual(list(self.core.hub.sessions), [self.node.last_request()["client"]])

    def test_data_reaches_the_client(self):
        self.start()
        self.assertEqual(self.connect({"news": {"data": 7}}).welcome["subs"]["news"]["data"], 7)

    def test_members_see_a_join_with_its_info(self):
        self.start(presence=["news"])
        first = self.connect({"news": {}})
        self.connect({"news": {"info": "editor"}})
        (join,) = pushes(first.receive(), "join")
        self.assertEqual(join["info"]["chan_info"], "editor")

    def test_joins_continue_after_a_reload(self):
        self.assertEqual(len(self.joins_after_new_permissions(Permit(presence=("**",)))), 1)

    def test_joins_end_with_their_permission(self):
        self.assertEqual(self.joins_after_new_permissions(Permit()), [])

    def test_missed_publication_is_recovered_once(self):
        for subscribe in ([], ["**"]):
            self.start(subscribe=subscribe)
            self.assertEqual(self.recover(), [{"n": 1}])

    def test_private_channel_recovers(self):
        self.start()
        self.assertEqual(self.recover("$news", "%24news"), [{"n": 1}])

    def test_recovery_needs_its_permission(self):
        self.start(history=[])
        self.assertEqual(self.recover(), [])

    def test_client_cannot_add_a_channel(self):
        self.start()
        self.assertEqual(list(self.connect({"news": {}}, subs={"staff": {"recover": True}}).welcome["subs"]), ["news"])

    def test_channel_still_ends_at_its_time(self):
        self.start()
        client = self.connect({"news": {"expire_at": int(self.core.hub.unix_time()) + 2}})
        self.core.pass_time(3)
        self.assertEqual(len(pushes(client.receive(), "unsubscribe")), 1)
        self.assertIn("error", client.ask(subscribe={"channel": "news"}))
