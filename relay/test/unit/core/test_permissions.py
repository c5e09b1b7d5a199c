"""Tests which names a session's permissions allow, and that no user name can widen them."""

from __future__ import annotations

import itertools

from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import EVERYTHING, Permit
from relay.core import permissions
from relay.core.permissions import ACTIONS, Permissions, covers, own_pattern, permissions_for, user_segment
from relay.wire import names

SEGMENTS = ("a", "b")
# Two segments more than the longest pattern: enough to tell ``**`` from every fixed length.
NAMES = [".".join(segments) for length in range(1, 6) for segments in itertools.product(SEGMENTS, repeat=length)]


@st.composite
def patterns(draw: st.DrawFn) -> str:
    parts = draw(st.lists(st.sampled_from([*SEGMENTS, "*"]), max_size=3))
    if not parts or draw(st.booleans()):
        parts.append(draw(st.sampled_from(["**", "*", *SEGMENTS])))
    return ".".join(parts[:3])


class CoversTests(SynchronousTestCase):
    @settings(max_examples=600)
    @given(patterns(), patterns())
    def test_covers_means_every_name(self, permission: str, wanted: str):
        every = all(names.matches(permission, name) for name in NAMES if names.matches(wanted, name))
        self.assertEqual(covers(permission, wanted), every)

    def test_documented_examples_hold(self):
        for permission, wanted, expected in [
            ("room.*", "room.1", True),
            ("room.*", "room.*", True),
            ("room.*", "room.**", False),
            ("room.**", "room.*", True),
            ("room.**", "room.**", True),
            ("room.**", "room", False),
            ("room.1", "room.*", False),
            ("**", "**", True),
            ("*", "**", False),
            ("*.*", "room.1", True),
            ("room", "room.1", False),
            ("*.a", "b.*", False),
        ]:
            self.assertEqual(covers(permission, wanted), expected, (permission, wanted))


class SharingTests(SynchronousTestCase):
    def test_only_rules_without_placeholders_are_shared(self) -> None:
        permit = Permit(publish=("room.**",), subscribe=("room.**", "user.{user}"), push=("game.{room}",))
        ann = permissions_for(permit, "ann")
        bob = permissions_for(permit, "bob").in_rooms(("r1",))
        self.assertEqual(
            [action for action in ACTIONS if ann.rule(action) is not bob.rule(action)], ["subscribe", "push"]
        )
        self.assertEqual([compiled.allows("subscribe", "user.ann") for compiled in (ann, bob)], [True, False])
        self.assertEqual([compiled.allows("push", "game.r1") for compiled in (bob, ann)], [True, False])


class PermissionsTests(SynchronousTestCase):
    def test_empty_permissions_allow_nothing(self):
        empty = Permissions(Permit(), "ann")
        for action in ACTIONS:
            self.assertFalse(empty.allows(action, "room.1"))
            self.assertFalse(empty.allows_user(action, "ann"))
            self.assertTrue(empty.rule(action).none)

    def test_double_star_allows_everything(self):
        unrestricted = Permissions(EVERYTHING, "ann")
        for action in ACTIONS:
            if action != "bind":
                self.assertTrue(unrestricted.allows(action, "a.b.c"))
                self.assertTrue(unrestricted.allows(action, "**"))
        self.assertFalse(unrestricted.allows_user("bind", "bob"))

    def test_a_refusal_names_what_is_allowed(self):
        for patterns, listed in (
            (("room.*", "users.{user}.**"), "room.*, users.ann.**"),
            ((), "nothing"),
            (tuple(f"a{number}" for number in range(11)), "a0, a1, a2, a3, a4, a5, a6, a7, a8, a9, …"),
        ):
            error = Permissions(Permit(subscribe=patterns), "ann").denied("subscribe", "subscribe to lobby")
            self.assertEqual(str(error), f"subscribe to lobby; allowed: {listed}")

    def test_actions_are_independent(self):
        granted = Permissions(Permit(publish=("room.*",)), "ann")
        self.assertTrue(granted.allows("publish", "room.1"))
        self.assertFalse(granted.allows("subscribe", "room.1"))

    def test_user_placeholder_matches_own_name(self):
        granted = Permissions(Permit(subscribe=("user.{user}.**", "inbox-{user}")), "ann")
        self.assertTrue(granted.allows("subscribe", "user.ann.mail"))
        self.assertTrue(granted.allows("subscribe", "inbox-ann"))
        self.assertFalse(granted.allows("subscribe", "user.bob.mail"))
        self.assertFalse(granted.allows("subscribe", "user.*.mail"))

    def test_user_patterns_allow_nothing_without_a_user(self):
        granted = Permissions(Permit(subscribe=("user.{user}.**", "{user}", "news")), "")
        self.assertTrue(granted.allows("subscribe", "news"))
        self.assertFalse(granted.allows("subscribe", "user..mail"))
        self.assertFalse(granted.allows_user("subscribe", ""))

    def test_own_user_is_literal(self):
        granted = Permissions(Permit(bind=("{user}",)), "ann@example.com")
        self.assertTrue(granted.allows_user("bind", "ann@example.com"))
        self.assertFalse(granted.allows_user("bind", "bob@example.com"))
        self.assertFalse(granted.allows("bind", "ann@example.com"))

    def test_users_are_matched_by_segments(self):
        granted = Permissions(Permit(push=("team.*",)), "ann")
        self.assertTrue(granted.allows_user("push", "team.bob"))
        self.assertTrue(granted.allows_user("push", "team.**"))
        self.assertFalse(granted.allows_user("push", "team.bob.phone"))
        self.assertFalse(granted.allows_user("push", "**"))

    def test_star_matches_users_of_one_segment(self):
        granted = Permissions(Permit(push=("*", "team.*")), "ann")
        allowed = [user for user in ("bob", "**", "team.bob", "other.bob", "bob.") if granted.allows_user("push", user)]
        self.assertEqual(allowed, ["bob", "**", "team.bob"])

    @settings(max_examples=300)
    @given(st.text("ab.*%$4{}user", min_size=1, max_size=6), st.sampled_from(NAMES))
    def test_user_name_cannot_widen_permissions(self, user: str, name: str):
        """No character in a user's name acts as a wildcard or a separator."""
        granted = Permissions(Permit(publish=("{user}", "{user}.b", "a.{user}.**")), user)
        own = own_pattern("{user}", user)
        inner = user_segment(user)
        self.assertTrue(granted.allows("publish", f"{own}.b"))
        expected = name in (own, f"{own}.b") or (name.startswith(f"a.{inner}.") and name != f"a.{inner}.")
        self.assertEqual(granted.allows("publish", name), expected)
        self.assertFalse(granted.allows("publish", "*.b"))
        self.assertFalse(granted.allows("publish", "a.*.b"))
        self.assertNotIn(".", own)
        self.assertNotIn("*", own)

    @settings(max_examples=200)
    @given(st.text("a.*%$2E54", max_size=6), st.text("a.*%$2E54", max_size=6))
    def test_user_segments_differ(self, one: str, other: str):
        for pattern in ("{user}", "a.{user}"):
            self.assertEqual(own_pattern(pattern, one) == own_pattern(pattern, other), one == other)

    def test_no_user_is_the_servers(self):
        """A user called ``$raft`` must not gain access to the reserved ``$raft`` names."""
        granted = Permissions(Permit(call=("{user}.**",)), "$raft")
        self.assertFalse(granted.allows("call", "$raft.range"))
        self.assertTrue(granted.allows("call", "%24raft.range"))

    def test_verdicts_are_bounded(self):
        granted = Permissions(Permit(publish=("room.*",)), "ann")
        rule = granted.rule("publish")
        for number in range(3 * permissions.VERDICTS_MAX):
            self.assertEqual(granted.allows("publish", f"room.{number}"), True)
            self.assertEqual(granted.allows("publish", f"hall.{number}"), False)
            self.assertLessEqual(len(rule._verdicts), permissions.VERDICTS_MAX)

    def test_prefix_allows_only_the_names_below_it(self):
        granted = Permissions(Permit(subscribe=("room.**", "user.{user}.**")), "ann")
        names = ["room", "rooms.1", "room.1", "room.*.a", "user.{user}.a", "user.ann.a"]
        allowed = [name for name in names if granted.allows("subscribe", name)]
        self.assertEqual(allowed, ["room.1", "room.*.a", "user.ann.a"])

    def test_kept_verdict_is_the_first(self):
        granted = Permissions(Permit(call=("a.*",)), "ann")
        for name, expected in [("a.b", True), ("a.b.c", False), ("a.*", True), ("a.**", False)]:
            self.assertEqual([granted.allows("call", name), granted.allows("call", name)], [expected, expected])

    def test_permissions_without_placeholder_are_shared(self):
        plain = Permit(publish=("room.*",))
        own = Permit(publish=("{user}",))
        self.assertIs(permissions_for(plain, "ann"), permissions_for(plain, "bob"))
        self.assertIsNot(permissions_for(own, "ann"), permissions_for(own, "bob"))
        self.assertTrue(permissions_for(own, "ann").bound_to("bob").allows("publish", "bob"))
        self.assertFalse(permissions_for(own, "ann").bound_to("bob").allows("publish", "ann"))
