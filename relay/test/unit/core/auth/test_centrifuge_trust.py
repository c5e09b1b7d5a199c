"""Tests that Centrifuge clients get only what the application has vouched for, and only for as long as it has."""

import attrs
import msgspec
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config
from relay.core.sessions.stored.identity_record import IdentityRecord
from relay.test.support.fixtures.centrifuge import CentrifugeClient
from relay.test.support.fixtures.configured_core import ConfiguredCore
from relay.test.support.fixtures.credentials import token
from relay.test.support.fixtures.logins import JWT, WEBHOOK
from relay.wire import kinds

CLAIMED = {"centrifuge.info": '"admin"'}


def publications(client):
    return [message["push"] for message in client.receive() if "pub" in message.get("push", {})]


class PublisherInfoTests(SynchronousTestCase):
    def start(self):
        auth = {"jwt": [JWT]}
        self.node = ConfiguredCore(msgspec.convert({"auth": auth}, Config))
        self.reader = self.node.client(token=token("ann"))
        self.reader.ask(subscribe={"channel": "chat"})
        self.native = self.node.core.connect(token=token("bob"))

    def shown_info(self):
        (push,) = publications(self.reader)
        return push["pub"]["info"].get("conn_info")

    def test_info_of_another_protocol_is_removed(self):
        self.start()
        self.native.send(kinds.PUBLISH, "chat", {}, metadata=CLAIMED)
        self.assertIsNone(self.shown_info())

    def test_other_metadata_stays(self):
        self.start()
        self.native.send(kinds.SUBSCRIBE, "chat")
        self.native.send(kinds.PUBLISH, "chat", {}, metadata=CLAIMED | {"lang": "en"})
        (event,) = self.native.receive(kinds.EVENT)
        self.assertEqual(event.get(kinds.METADATA), {"lang": "en"})

    def test_info_of_a_centrifuge_token_is_shown(self):
        self.start()
        self.node.client(token=token("cy", info="Cy")).ask(publish={"channel": "chat", "data": 1})
        self.assertEqual(self.shown_info(), "Cy")


class MemberInfoTests(SynchronousTestCase):
    def start(self, **settings):
        auth = {"jwt": [JWT]}
        self.node = ConfiguredCore(msgspec.convert({"auth": auth, **settings}, Config))
        self.native = self.node.core.connect(token=token("bob"))
        self.native.send(kinds.SUBSCRIBE, "chat", {"info": "admin", "unverified": False})

    def shown_info(self):
        reply = self.node.client(token=token("ann")).ask(presence={"channel": "chat"})
        return {member["user"]: member.get("conn_info") for member in reply["presence"]["presence"].values()}

    def test_only_the_info_of_a_token_is_shown(self):
        self.start()
        self.node.client(token=token("cy", info="Cy")).ask(subscribe={"channel": "chat"})
        self.assertEqual(self.shown_info(), {"bob": None, "cy": "Cy"})

    def test_info_of_a_hook_is_shown(self):
        self.start(http_hooks=[{"event": "subscribe", "url": "http://127.0.0.1:1/", "check_reads": False}])
        self.node.respond(info="Bob")
        self.assertEqual(self.shown_info(), {"bob": "Bob"})

    def test_native_clients_still_see_it(self):
        self.start()
        reply = self.native.reply_to(self.native.send(kinds.PRESENCE, "chat"))
        (member,) = msgspec.json.decode(reply.body)["members"]
        self.assertEqual(member["info"], "admin")


class ConnectResultTests(SynchronousTestCase):
    def connect(self, lifetime_s=10, **settings):
        auth = {"http": [WEBHOOK | {"format": "centrifugo", "permissions": {}}]}
        self.node = ConfiguredCore(msgspec.convert({"auth": auth, **settings}, Config))
        self.core = self.node.core
        self.client = CentrifugeClient(self.node)
        self.client.send({"id": 1, "connect": {}})
        trial = {"expire_at": int(self.core.hub.unix_time()) + lifetime_s}
        self.node.respond(result={"user": "ann", "subs": {"paid:trial": trial, "news": {}}})
        self.client.receive()
        (self.session,) = self.core.hub.sessions.values()

    def channels_that_arrive(self):
        for channel in ("paid.trial", "news"):
            self.core.node.publish(channel, {})
        return [push["channel"] for push in publications(self.client)]

    def test_channel_ends_at_its_time(self):
        self.connect()
        self.assertEqual(self.channels_that_arrive(), ["paid:trial", "news"])
        self.core.pass_time(11)
        self.assertEqual(self.channels_that_arrive(), ["news"])

    def test_channel_whose_time_has_passed_is_left_out(self):
        self.connect(lifetime_s=-1)
        self.assertEqual(self.channels_that_arrive(), ["news"])

    def test_restored_identity_does_not_bring_the_channel_back(self):
        self.connect()
        self.core.pass_time(11)
        self.core.sessions.replace_identity(self.session, IdentityRecord.of(self.session.identity).identity())
        self.assertEqual(self.channels_that_arrive(), ["news"])

    def test_new_login_without_the_limit_lifts_it(self):
        self.connect()
        self.core.sessions.replace_identity(
            self.session, attrs.evolve(self.session.identity, subscription_expiries=None)
        )
        self.core.pass_time(11)
        self.assertEqual(self.channels_that_arrive(), ["paid:trial", "news"])

    def test_channel_rule_keeps_the_channel(self):
        self.connect(channels=[{"pattern": "paid.trial", "subscribe_for": ["ann"]}])
        self.core.pass_time(11)
        self.assertEqual(self.channels_that_arrive(), ["paid:trial", "news"])
