"""Tests for the plugins' hook ``before_read``. ``test_guarded_channels`` takes it through every protocol."""

from twisted.internet.defer import Deferred

from relay.errors import Denied
from relay.test.support.fixtures.channel_access import HOOK, READER, ChannelAccessCase, Guard
from relay.test.support.fixtures.credentials import token
from relay.wire import kinds

READS = (kinds.HISTORY, kinds.PRESENCE, kinds.LAST_VALUES)


class GuardCase(ChannelAccessCase):
    def setUp(self):
        self.guard = Guard("staff.*")
        self.start([self.guard], http_hooks=[])


class QuestionTests(GuardCase):
    def test_hook_gets_the_channel_of_every_request(self):
        eve = self.connect("eve", READER)
        results = [self.result(eve, kind, "staff.1") for kind in (kinds.SUBSCRIBE, *READS)]
        self.assertEqual(results, ["denied"] * 4)
        self.assertEqual(self.guard.asked, [("eve", "staff.1")] * 4)

    def test_hook_gets_the_channel_of_a_group(self):
        self.assertEqual(self.result(self.connect("eve", READER), kinds.SUBSCRIBE, "$group.g.staff.1"), "denied")
        self.assertEqual(self.guard.asked, [("eve", "staff.1")])

    def test_overlapping_patterns_are_denied_without_asking(self):
        ann = self.connect("ann", READER)
        for name in ("staff.*", "*.1", "**", "$group.g.staff.**"):
            self.assertEqual(self.result(ann, kinds.SUBSCRIBE, name), "denied")
        self.assertEqual(self.result(ann, kinds.LAST_VALUES, "**"), "denied")
        self.assertEqual(self.guard.asked, [])

    def test_denial_of_a_pattern_names_the_hook(self):
        ann = self.connect("ann", READER)
        error = ann.reply_to(ann.send(kinds.SUBSCRIBE, "**"))
        self.assertIn(b"need approval (before_read); name each channel", error.body)

    def test_other_channels_are_not_asked_about(self):
        eve = self.connect("eve", READER)
        self.assertEqual([self.result(eve, kinds.SUBSCRIBE, name) for name in ("news", "news.*")], ["ok", "ok"])
        self.assertEqual(self.guard.asked, [])

    def test_hook_is_not_asked_without_the_permission(self):
        self.assertEqual(self.result(self.connect("ann", {"subscribe": ["news"]}), kinds.HISTORY, "staff.1"), "denied")
        self.assertEqual(self.guard.asked, [])

    def test_subscriber_is_not_asked_about_again(self):
        ann = self.connect("ann", READER)
        self.assertEqual([self.result(ann, kind, "staff.1") for kind in (kinds.SUBSCRIBE, *READS)], ["ok"] * 4)
        self.assertEqual(self.guard.asked, [("ann", "staff.1")])

    def test_subscription_token_skips_the_hook(self):
        self.enter(self.connect("eve", READER), "staff.1")
        self.assertEqual(self.guard.asked, [])

    def test_login_token_is_no_subscription_token(self):
        eve = self.connect("eve", READER)
        self.assertEqual(self.result(eve, kinds.SUBSCRIBE, "staff.1", {"token": token("eve", READER)}), "denied")

    def test_approval_ends_with_its_user(self):
        client = self.connect("ann", READER)
        self.result(client, kinds.SUBSCRIBE, "staff.1")
        client.send(kinds.BIND, "", {"token": token("eve", READER)})
        self.assertEqual(self.ended(client), ["staff.1"])


class AnswerTests(GuardCase):
    def test_later_requests_wait_for_the_answer(self):
        answer = Deferred()
        self.guard.decide = lambda session: answer
        ann = self.connect("ann", READER)
        first = ann.send(kinds.SUBSCRIBE, "staff.1")
        second = ann.send(kinds.SUBSCRIBE, "news")
        self.assertEqual(ann.receive(), [])
        answer.errback(Denied("members only"))
        self.core.store()
        replies = [(reply.seq, reply.kind) for reply in ann.receive()]
        self.assertEqual(replies, [(first, kinds.ERROR), (second, kinds.REPLY)])

    def test_failure_is_a_temporary_refusal_without_its_text(self):
        def fail(session):
            raise OSError("the database's password is wrong")

        self.guard.decide = fail
        ann = self.connect("ann", READER)
        error = ann.reply_to(ann.send(kinds.HISTORY, "staff.1"))
        self.assertEqual(error.get(kinds.ERROR_NAME), "unavailable")
        self.assertNotIn(b"password", error.body)
        self.assertEqual(len(self.flushLoggedErrors(OSError)), 1)

    def test_returning_false_does_not_approve(self):
        self.guard.decide = lambda session: False
        self.assertEqual(self.result(self.connect("ann", READER), kinds.SUBSCRIBE, "staff.1"), "unavailable")
        (failure,) = self.flushLoggedErrors(TypeError)
        self.assertIn("raise Denied to refuse", failure.getErrorMessage())


class SeveralGuardsTests(ChannelAccessCase):
    def test_every_matching_plugin_must_approve(self):
        lenient = Guard("staff.*", name="lenient")
        lenient.decide = lambda session: None
        unrelated = Guard("board.*", name="unrelated")
        self.start([lenient, unrelated, Guard("*.1")])
        self.assertEqual(self.result(self.connect("eve", READER), kinds.SUBSCRIBE, "staff.1"), "denied")
        self.assertEqual((lenient.asked, unrelated.asked), ([("eve", "staff.1")], []))

    def test_http_hook_must_approve_too(self):
        self.start([Guard("private.*")])
        self.assertEqual(self.result(self.connect("ann", READER), kinds.SUBSCRIBE, "private.1"), "asked")

    def test_http_hook_is_not_asked_after_a_refusal(self):
        self.start([Guard("private.*")])
        self.assertEqual(self.result(self.connect("eve", READER), kinds.SUBSCRIBE, "private.1"), "denied")

    def test_check_reads_exempts_only_from_the_http_hook(self):
        self.start([Guard("private.*")], http_hooks=[HOOK | {"check_reads": False}])
        for kind in (kinds.HISTORY, kinds.PRESENCE):
            self.assertEqual(self.result(self.connect("eve", READER), kind, "private.1"), "denied")
            self.assertEqual(self.result(self.connect("ann", READER), kind, "private.1"), "ok")
