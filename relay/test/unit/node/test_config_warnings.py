"""Tests for the start-up warnings about a valid configuration."""

from __future__ import annotations

from twisted.logger import LogLevel, capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from relay.config import Config, Limits, Listener, Proxies, Store
from relay.config.auth import Anonymous, Auth, Jwt, ListenerAnonymous, Permit
from relay.config.redis import Redis, RedisUsers
from relay.core.auth.chain import KINDS, external_credential_setting
from relay.node.checks.warnings import anonymous_name_warnings, log_config_notes

TOKENS = (Jwt(name="shop", algorithms=("HS256",), secret="s" * 32, permissions=Permit()),)
NAMELESS = Anonymous(names=False)
PUBLIC_LISTENERS = (Listener(name="web", address="tcp:8080", protocols=("http", "websocket")),)


class AdviceTests(SynchronousTestCase):
    def warnings_for(self, **settings: object) -> list[str]:
        with capturedLogs() as events:
            log_config_notes(Config(**settings))  # type: ignore[arg-type]
        self.levels = [event["log_level"] for event in events]
        return [event["sentence"] for event in events]

    def test_defaults_give_no_warnings(self):
        self.assertEqual(self.warnings_for(), [])

    def test_budget_too_small_for_an_mqtt_backlog(self):
        listeners = (Listener(name="devices", address="tcp:1883:interface=127.0.0.1", protocols=("mqtt",)),)
        limits = Limits(buffer_bytes_max=40 << 20)
        self.assertEqual(self.warnings_for(listeners=listeners, limits=limits), [])

        (line,) = self.warnings_for(listeners=listeners, limits=limits, workers=2)
        self.assertIn(f"raise it to {60 << 20}", line)

    def test_refused_anonymous_names_are_warned_about(self):
        (line,) = self.warnings_for(listeners=PUBLIC_LISTENERS, auth=Auth(jwt=TOKENS, allow_anonymous=True))
        self.assertIn("anonymous clients that give a user name are refused on listener web", line)
        self.assertIn("names: true", line)
        self.assertEqual(self.levels, [LogLevel.warn])

        for names in (True, False):
            auth = Auth(jwt=TOKENS, allow_anonymous=True, anonymous=Anonymous(names=names))
            self.assertEqual(self.warnings_for(listeners=PUBLIC_LISTENERS, auth=auth), [])

    def test_anonymous_names_beside_a_plugin(self):
        (line,) = anonymous_name_warnings(Config(), "the plugin directory")
        self.assertIn("because the plugin directory authenticates users", line)

    def test_anonymous_access_on_one_listener(self):
        game = Listener(name="game", address="tcp:9000", anonymous=ListenerAnonymous(access="public", names=False))
        self.assertEqual(self.warnings_for(listeners=(*PUBLIC_LISTENERS, game), auth=Auth(jwt=TOKENS)), [])

    def test_choice_about_anonymous_sessions_is_not_warned_about(self):
        for auth in (
            Auth(jwt=TOKENS),
            Auth(jwt=TOKENS, order=KINDS, anonymous=NAMELESS),
            Auth(jwt=TOKENS, order=("jwt",)),
            Auth(jwt=TOKENS, allow_anonymous=True, anonymous=NAMELESS),
            Auth(jwt=TOKENS, anonymous=Anonymous(enabled=False)),
        ):
            self.assertEqual(self.warnings_for(listeners=PUBLIC_LISTENERS, auth=auth), [])

    def test_redis_users_count_as_credentials(self):
        with_logins = RedisUsers(auth_prefix="auth:", permissions=Permit())
        for users, setting in ((RedisUsers(), ""), (with_logins, "redis.users.auth_prefix")):
            config = Config(redis=Redis(users=users, api="permitted"), store=Store(kind="redis"))
            self.assertEqual(external_credential_setting(config), setting)

    def test_possible_unnamed_proxy_is_warned_about(self):
        """A loopback listener may be behind a proxy that is not listed as trusted."""
        auth = Auth(jwt=TOKENS, order=("jwt",))
        (line,) = self.warnings_for(auth=auth)
        self.assertIn("listener web is reachable from this machine only", line)
        self.assertEqual(self.levels, [LogLevel.info])

        (line,) = self.warnings_for(auth=Auth(jwt=TOKENS, order=("jwt", "anonymous"), anonymous=NAMELESS))
        self.assertIn("listener web, stream is", line)  # Anonymous clients can also use TCP.
        self.assertEqual(self.levels, [LogLevel.warn])

        named = Listener(
            name="web", address="tcp:80:interface=127.0.0.1", protocols=("http",), proxies=Proxies(trusted=("::1",))
        )
        self.assertEqual(self.warnings_for(auth=auth, listeners=(named,)), [])
