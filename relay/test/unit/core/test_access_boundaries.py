"""Tests that what a subscription or its token allows extends no further than intended."""

from relay.core.permissions import user_segment
from relay.test.support.fixtures.channel_access import ChannelAccessCase
from relay.test.support.fixtures.credentials import token
from relay.wire import kinds


class SubscriberTests(ChannelAccessCase):
    def subscriber(self, user, channel, **permissions):
        client = self.connect(user, {"subscribe": ["**"], **permissions})
        self.assertEqual(self.result(client, kinds.SUBSCRIBE, channel), "ok")
        return client

    def test_presence_of_a_channel_does_not_cover_a_user_with_its_name(self):
        ann = self.subscriber("ann", "bob", as_subscriber={"presence": ["**"]})
        self.assertEqual(self.result(ann, kinds.PRESENCE, "bob"), "ok")
        self.assertEqual(ann.reply_to(ann.send(kinds.PRESENCE, user="bob")).get(kinds.ERROR_NAME), "denied")

    def test_deny_with_the_users_name_overrides_as_subscriber(self):
        permissions = {"as_subscriber": {"publish": ["**"]}, "deny": {"publish": ["votes.{user}"]}}
        for user, expected in (("ann", "denied"), ("bob", "ok")):
            client = self.subscriber(user, "votes.ann", **permissions)
            self.assertEqual(self.result(client, kinds.PUBLISH, "votes.ann"), expected)

    def test_pattern_with_the_users_name_allows_a_guest_nothing(self):
        for channel in ("notes", f"notes{user_segment('')}"):
            guest = self.subscriber("", channel, as_subscriber={"publish": ["notes{user}"]})
            self.assertEqual(self.result(guest, kinds.PUBLISH, channel), "denied")

    def test_either_history_permission_allows_recovery(self):
        for permissions, expected in (
            ({"history": []}, "denied"),
            ({"history": ["news"]}, "ok"),
            ({"history": [], "as_subscriber": {"history": ["news"]}}, "ok"),
        ):
            ann = self.connect("ann", {"subscribe": ["**"], **permissions})
            self.assertEqual(self.result(ann, kinds.SUBSCRIBE, "news", {"last": 1}), expected)


class SubscriptionTokenTests(ChannelAccessCase):
    def test_token_without_presence_does_not_borrow_the_logins(self):
        ann = self.connect("ann", {"presence": ["**"]})
        options = {"token": token("ann", {"subscribe": ["news"]}), "presence": True}
        self.assertEqual(self.result(ann, kinds.SUBSCRIBE, "news", options), "denied")

    def test_channel_token_includes_presence_and_recovery(self):
        self.enter(self.connect("ann", {}), "news", presence=True, last=1)
