"""Follows the guide to streamed answers. Its rolling restart is in ``test_streamed_answers_deployed``."""

from relay.test.support import polling
from relay.test.support.shipped.assistant import WORDS, AssistantCase

CHECK_TYPES = "npx tsc --strict --noEmit --skipLibCheck --target es2022 --module preserve --jsx react-jsx web/main.tsx"


class GuideTests(AssistantCase):
    def test_each_token_is_shown_once(self):
        """The steps share one site, because building it takes most of the time."""
        self.site.shell(CHECK_TYPES, "assistant")
        self.reload_in_the_middle()
        self.fail_and_retry()
        self.cancel()
        self.ask("Hello")
        self.assert_shows("Please ask a question.")
        self.replace_wrong_token()

    def replace_wrong_token(self):
        self.tab.driver.execute_script("sessionStorage.login = 'wrong'")
        self.tab.driver.refresh()
        self.tab.wait(lambda: self.tab.texts("[role=alert] button"))
        self.tab.one("[role=alert] button").click()
        self.paste_token()
        self.assert_shows("Please ask a question.")

    def reload_in_the_middle(self):
        self.ask()
        self.allow(run=1, tokens=2)
        self.assert_shows("running", run=1, tokens=2)
        self.allow(run=1, tokens=5)
        self.tab.driver.refresh()
        self.assert_shows("running", run=1, tokens=5)

    def fail_and_retry(self):
        (self.gates / "1.fail").touch()
        self.allow(run=2, tokens=2)
        self.assert_shows("running", run=2, tokens=2)
        self.allow(run=2, tokens=len(WORDS))
        self.assert_shows("done", run=2, tokens=len(WORDS))
        self.tab.driver.refresh()
        self.assert_shows("done", run=2, tokens=len(WORDS))

    def cancel(self):
        self.ask()
        self.allow(run=3, tokens=2)
        self.assert_shows("running", run=3, tokens=2)
        self.tab.one("main > button").click()
        self.assert_shows("cancelled", run=3, tokens=2)
        polling.wait_until((self.gates / "3.ended").exists, "the model to be interrupted")
        self.tab.driver.refresh()
        self.assert_shows("cancelled", run=3, tokens=2)
