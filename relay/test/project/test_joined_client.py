"""relay.js is generated from the modules beside it."""

from twisted.trial.unittest import SynchronousTestCase

from relay.test.tools.make_browser_client import OUTPUT, join_modules


class JoinedClientTests(SynchronousTestCase):
    def test_file_is_up_to_date(self):
        hint = "edit the modules instead of relay.js, and run `python -m relay.test.tools.make_browser_client`"
        self.assertTrue(OUTPUT.read_text("utf-8") == join_modules(), hint)
