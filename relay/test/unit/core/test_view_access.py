"""Tests who may open a view of last values, who is asked about it, and when it ends."""

import attrs

from relay.core.authorization import RESPONSE_CHANNEL_PREFIX
from relay.core.last_values.views import WAIT_S
from relay.test.support.fixtures.channel_access import READER, ChannelAccessCase, Guard
from relay.test.support.fixtures.credentials import Credentials, token
from relay.test.support.fixtures.views import Viewer
from relay.wire import kinds

WITHOUT_B = {"subscribe": ["room.*"], "deny": {"subscribe": ["room.b"]}}


class Recorder:
    """A plugin that records which of its hooks were called about views."""

    name = "recorder"
    read_names = ()

    def __init__(self):
        self.calls = []

    def before_message(self, session, message):
        if message.kind == kinds.LAST_VALUES:
            self.calls.append("before_message")
        return message

    def after_message(self, session, message):
        if message.kind == kinds.LAST_VALUES:
            self.calls.append("after_message")


class AccessCase(ChannelAccessCase):
    def retain(self, *channels, body=b"1"):
        writer = self.connect("writer", {"publish": ["**"]})
        for channel in channels:
            writer.send(kinds.PUBLISH, channel, body, flags=kinds.RETAINED)

    def open(self, client, pattern, **options):
        viewer = Viewer(client, pattern)
        self.assertEqual(viewer.open(**options), "ok")
        return viewer

    def change_identity(self, client, **changes):
        session = client.connection.session
        session.identity = attrs.evolve(session.identity, **changes)

    def set_rooms(self, client, *rooms):
        permissions = client.connection.session.identity.permissions
        self.change_identity(client, permissions=permissions.in_rooms(rooms))

    def refresh(self, client, permissions):
        self.assertEqual(self.result(client, kinds.REFRESH, body={"token": token("ann", permissions)}), "ok")


class PermissionTests(AccessCase):
    def test_view_needs_the_permission_to_subscribe(self):
        self.assertEqual(Viewer(self.connect("ann", {"subscribe": ["news"]}), "room.*").open(), "denied")

    def test_refused_view_does_not_replace_an_open_one(self):
        viewer = self.open(self.connect("ann", {"subscribe": ["news"]}), "news")
        self.assertEqual((Viewer(viewer.client, "room.*").open(), viewer.ask()), ("denied", "waiting"))

    def test_names_of_the_node_are_refused(self):
        self.assertEqual(Viewer(self.connect("ann", {"subscribe": ["$other"]}), "$other").open(), "denied")

    def test_wildcard_does_not_reach_a_secret_channel(self):
        self.start(http_hooks=[])
        viewer = self.open(self.connect("ann", READER), "**")
        self.retain(f"{RESPONSE_CHANNEL_PREFIX}secret", "news")
        viewer.ask()
        self.assertEqual(viewer.page, ["news"])

    def test_authorizer_must_be_asked_about_another_role_or_other_rules(self):
        for change in ({"authrole": "other"}, {"rules_digest": "other"}):
            viewer = self.open(self.connect("ann", READER), "news")
            self.change_identity(viewer.client, **change)
            self.assertEqual(viewer.ask(), "expired")

    def test_room_that_is_denied_brings_all_values_again(self):
        ann = self.connect("ann", {"subscribe": ["room.*"], "deny": {"subscribe": ["room.{room}"]}})
        viewer = self.open(ann, "room.*")
        self.set_rooms(ann, "a")
        self.assertEqual(viewer.ask(), "expired")

    def test_rights_that_change_while_a_view_opens_do_not_end_it(self):
        ann = self.connect("ann", READER)
        viewer = self.open(ann, "room.*")
        viewer.ask(open=True)
        self.refresh(ann, WITHOUT_B)
        self.assertEqual(viewer.result(), "unavailable")

    def test_session_is_not_judged_while_its_grants_may_be_on_their_way(self):
        ann = self.connect("ann", READER)
        viewer = self.open(ann, "room.*")
        viewer.ask()
        ann.connection.session.migration = object()
        self.assertEqual(viewer.result(WAIT_S + 0.1), "unavailable")

    def test_request_without_open_opens_nothing(self):
        self.assertEqual(Viewer(self.connect("ann", READER), "private.a").ask(), "not_found")

    def test_name_of_a_later_request_is_ignored(self):
        self.retain("news", "private.a")
        viewer = self.open(self.connect("ann", READER), "news")
        viewer.pattern = "private.a"
        viewer.ask(cursor="")
        self.assertEqual(list(viewer.values), ["news"])

    def test_denied_channel_is_left_out_with_its_removal(self):
        self.retain("room.a", "room.b")
        viewer = self.open(self.connect("ann", WITHOUT_B), "room.*")
        self.assertEqual(viewer.page, ["room.a"])
        self.retain("room.b", body=b"")
        viewer.ask(immediate=True)
        self.assertEqual(viewer.page, [])

    def test_change_of_a_denied_channel_does_not_end_the_wait(self):
        viewer = self.open(self.connect("ann", WITHOUT_B), "room.*")
        self.retain("room.b")
        self.assertEqual(viewer.ask(), "waiting")
        self.retain("room.b")
        self.assertEqual(viewer.result(), "waiting")
        self.retain("room.a")
        self.assertEqual((viewer.result(), viewer.page), ("ok", ["room.a"]))

    def test_cursor_does_not_count_the_changes_of_denied_channels(self):
        endings = set()
        for count in (1, 5):
            viewer = self.open(self.connect("ann", WITHOUT_B), "room.*")
            self.retain(*["room.b"] * count)
            viewer.ask(immediate=True)
            endings.add(viewer.end.cursor.partition(".")[2])
        self.assertEqual(len(endings), 1)

    def test_new_token_with_the_same_rights_changes_nothing(self):
        ann = self.connect("ann", READER)
        viewer = self.open(ann, "room.*")
        self.refresh(ann, READER)
        self.assertEqual(viewer.ask(), "waiting")

    def test_other_rights_bring_all_values_again(self):
        self.retain("room.a", "room.b")
        ann = self.connect("ann", READER)
        viewer = self.open(ann, "room.*")
        viewer.ask()
        self.refresh(ann, WITHOUT_B)
        self.assertEqual((viewer.result(), viewer.open(), list(viewer.values)), ("expired", "ok", ["room.a"]))

    def test_lost_permission_ends_the_view(self):
        ann = self.connect("ann", READER)
        viewer = self.open(ann, "room.*")
        self.refresh(ann, {"subscribe": ["news"]})
        self.retain("room.a")
        self.assertEqual((viewer.ask(), viewer.open(), viewer.values), ("expired", "denied", {}))

    def test_logout_ends_the_view(self):
        credentials = Credentials(self.mktemp(), self.core)
        ann = self.connect("ann", READER, jti="login")
        self.open(ann, "room.*").ask()
        credentials.revoke(token="login")
        self.assertEqual((ann.goodbye().reason, len(self.core.router.channels.views.feeds)), (kinds.REVOKED, 0))


class TokenTests(AccessCase):
    def setUp(self):
        super().setUp()
        self.retain("private.a")
        self.ann = self.connect("ann", {})

    def test_token_opens_its_channel_without_the_hook(self):
        viewer = self.open(self.ann, "private.a", token=token("ann", channel="private.a"))
        self.assertEqual((viewer.values, self.node.agent.asked), ({"private.a": b"1"}, []))

    def test_token_of_another_channel_or_user_is_refused(self):
        for other in (token("ann", channel="private.b"), token("bob", channel="private.a"), token("ann", READER)):
            self.assertEqual(Viewer(self.ann, "private.a").open(token=other), "denied")

    def test_expired_token_is_replaced_without_loading_again(self):
        soon = int(self.core.hub.unix_time()) + 2
        viewer = self.open(self.ann, "private.a", token=token("ann", channel="private.a", exp=soon))
        self.core.pass_time(3)
        self.assertEqual(viewer.ask(), "expired")
        self.assertEqual((viewer.open(token=token("ann", channel="private.a")), viewer.end.reset), ("ok", False))

    def test_revoked_token_gets_no_further_value(self):
        credentials = Credentials(self.mktemp(), self.core)
        viewer = self.open(self.ann, "private.a", token=token("ann", channel="private.a", jti="one"))
        viewer.ask()
        credentials.revoke(token="one")
        self.retain("private.a", body=b"2")
        self.assertEqual((viewer.result(), viewer.ask()), ("denied", "not_found"))

    def test_view_lasts_as_long_as_the_subscription_that_allows_it(self):
        self.enter(self.ann, "private.a")
        viewer = self.open(self.ann, "private.a")
        self.ann.send(kinds.UNSUBSCRIBE, "private.a")
        self.assertEqual(viewer.ask(), "denied")


class ApprovalTests(AccessCase):
    def ask_http_hook(self, status=200, **response):
        viewer = Viewer(self.connect("ann", READER), "private.a")
        self.assertEqual(viewer.open(), "waiting")
        self.node.respond(status, **response)
        return viewer

    def test_http_hook_can_refuse(self):
        self.assertEqual(self.ask_http_hook(403).result(), "denied")

    def test_http_hook_is_asked_once(self):
        viewer = self.ask_http_hook()
        viewer.result()
        self.retain("private.a")
        self.assertEqual((viewer.ask(), list(viewer.values)), ("ok", ["private.a"]))

    def test_hook_is_not_asked_without_the_permission(self):
        self.assertEqual(Viewer(self.connect("ann", {}), "private.a").open(), "denied")

    def test_approval_does_not_outlast_the_permission(self):
        ann = self.connect("ann", {"subscribe": ["private.{room}"]})
        self.set_rooms(ann, "a")
        viewer = Viewer(ann, "private.a")
        viewer.open()
        self.node.respond()
        self.assertEqual(viewer.result(), "ok")
        self.set_rooms(ann)
        self.assertEqual(viewer.ask(), "denied")

    def test_approval_expires(self):
        viewer = self.ask_http_hook(expires_in_s=2)
        viewer.result(3)
        self.assertEqual(viewer.ask(), "expired")

    def test_before_read_decides_once_about_each_channel(self):
        guard = Guard("staff.*")
        self.start([guard], http_hooks=[])
        self.open(self.connect("ann", READER), "staff.1").ask(immediate=True)
        self.assertEqual(Viewer(self.connect("eve", READER), "staff.1").open(), "denied")
        self.assertEqual(Viewer(self.connect("ann", READER), "**").open(), "denied")
        self.assertEqual(guard.asked, [("ann", "staff.1"), ("eve", "staff.1")])

    def test_approval_ends_with_its_user(self):
        self.start([Guard("staff.*")], http_hooks=[])
        client = self.connect("ann", READER)
        viewer = self.open(client, "staff.1")
        client.send(kinds.BIND, "", {"token": token("eve", READER)})
        self.assertEqual((viewer.ask(), viewer.open()), ("expired", "denied"))

    def test_view_needs_an_approval_of_its_own_after_unsubscribing(self):
        self.start([Guard("staff.*")], http_hooks=[])
        ann = self.connect("ann", READER)
        self.result(ann, kinds.SUBSCRIBE, "staff.1")
        viewer = self.open(ann, "staff.1")
        ann.send(kinds.UNSUBSCRIBE, "staff.1")
        self.assertEqual((viewer.ask(), viewer.open()), ("expired", "ok"))


class PluginTests(AccessCase):
    def setUp(self):
        self.plugin = Recorder()
        self.start([self.plugin], http_hooks=[])
        self.viewer = Viewer(self.connect("ann", READER), "room.*")

    def test_hooks_see_only_the_opening(self):
        self.viewer.open()
        self.viewer.ask(immediate=True)
        self.viewer.ask(close=True)
        self.assertEqual(self.plugin.calls, ["before_message", "after_message"])
