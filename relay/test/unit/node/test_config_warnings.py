"""Tests for the start-up warnings about a valid configuration."""

from __future__ import annotations

from pathlib import Path

from twisted.logger import LogLevel, capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Listener, Proxies
from relay.config.auth import Anonymous, Auth, Jwt, ListenerAnonymous
from relay.config.loader.load import load
from relay.config.redis import Redis, RedisUsers
from relay.core.auth.chain import allows_anonymous
from relay.node.checks.warnings import advise, anonymous_name_warnings

TOKENS = (Jwt(name="shop", algorithms=("HS256",), secret="s" * 32),)
NAMELESS = Anonymous(names=False)
ELSEWHERE = (Listener(name="web", address="tcp:8080", protocols=("http", "websocket")),)


class AdviceTests(SynchronousTestCase):
    """A line for each thing, with the setting that changes it, and silence where there is nothing to say."""

    def said(self, **settings: object) -> list[str]:
        """What is said about a configuration."""
        with capturedLogs() as events:
            advise(Config(**settings))  # type: ignore[arg-type]  # settings of Config
        self.levels = [event["log_level"] for event in events]
        return [event["sentence"] for event in events]

    def test_defaults_give_no_warnings(self):
        """Nothing."""
        self.assertEqual(self.said(), [])

    def test_refused_anonymous_names_are_warned_about(self):
        """The node says that it refuses names, until the configuration decides one way or the other."""
        (line,) = self.said(listeners=ELSEWHERE, auth=Auth(jwt=TOKENS, allow_anonymous=True))
        self.assertIn("anonymous clients that give a user name are refused on listener web", line)
        self.assertIn("names: true", line)
        self.assertEqual(self.levels, [LogLevel.warn])
        for names in (True, False):
            auth = Auth(jwt=TOKENS, allow_anonymous=True, anonymous=Anonymous(names=names))
            self.assertEqual(self.said(listeners=ELSEWHERE, auth=auth), [])

    def test_anonymous_names_beside_a_plugin(self):
        (line,) = anonymous_name_warnings(Config(), "the plugin directory")
        self.assertIn("because the plugin directory authenticates users", line)

    def test_anonymous_access_on_one_listener(self):
        game = Listener(name="game", address="tcp:9000", anonymous=ListenerAnonymous(access="public", names=False))
        self.assertEqual(self.said(listeners=(*ELSEWHERE, game), auth=Auth(jwt=TOKENS)), [])

    def test_warning_explains_how_to_allow_anonymous(self):
        """Tokens are configured: others are refused; the line that the log names lets them in again."""
        (line,) = self.said(listeners=ELSEWHERE, auth=Auth(jwt=TOKENS))
        self.assertIn("auth.jwt is configured", line)
        self.assertEqual(self.levels, [LogLevel.warn])
        file = Path(self.mktemp() + ".yaml")
        file.write_text(f"auth:\n  {line.split('`')[1]}\n")
        restored = load(str(file), {}).auth
        self.assertTrue(allows_anonymous(Auth(jwt=TOKENS, order=restored.order)))
        for auth in (
            Auth(jwt=TOKENS, order=restored.order, anonymous=NAMELESS),
            Auth(jwt=TOKENS, order=("jwt",)),
            Auth(jwt=TOKENS, allow_anonymous=True, anonymous=NAMELESS),
            Auth(jwt=TOKENS, anonymous=Anonymous(enabled=False)),
        ):
            self.assertEqual(self.said(listeners=ELSEWHERE, auth=auth), [])

    def test_redis_users_count_as_credentials(self):
        """A Redis with passwords is another way to come in."""
        for users, count in ((RedisUsers(), 0), (RedisUsers(auth_prefix="auth:"), 1)):
            lines = self.said(listeners=ELSEWHERE, redis=Redis(users=users))
            self.assertEqual(["redis.users.auth_prefix is configured" in each for each in lines], [True] * count)

    def test_possible_unnamed_proxy_is_warned_about(self):
        """A listener that a proxy on this machine may be in front of, until the proxy has a name."""
        auth = Auth(jwt=TOKENS, order=("jwt",))
        (line,) = self.said(auth=auth)
        self.assertIn("listener web is reachable from this machine only", line)
        self.assertEqual(self.levels, [LogLevel.info])
        (line,) = self.said(auth=Auth(jwt=TOKENS, order=("jwt", "anonymous"), anonymous=NAMELESS))
        self.assertIn("listener web, stream is", line)  # who comes without proof may do it over TCP, too
        self.assertEqual(self.levels, [LogLevel.warn])
        named = Listener(
            name="web", address="tcp:80:interface=127.0.0.1", protocols=("http",), proxies=Proxies(trusted=("::1",))
        )
        self.assertEqual(self.said(auth=auth, listeners=(named,)), [])
