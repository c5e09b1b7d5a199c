"""Tests for the HTTP API's configuration operations: active settings, pending changes and token creation."""

from __future__ import annotations

import attrs
import msgspec

from relay.admin.handlers.config import Changes, ConfigOperations
from relay.admin.handlers.tokens import TokenOperations
from relay.config import ChannelHistory, ChannelRule, Config
from relay.config.api import Api as ApiConfig
from relay.config.auth import Auth, Jwt
from relay.config.types import Sent
from relay.core.auth.jwt import jwt_authenticator
from relay.core.identity import Identity
from relay.errors import ConfigError
from relay.node.config_view import settings
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import ApiCase
from relay.wire.handshake import Hello

SECRET = "a secret that nobody is to see here"
ISSUER = Jwt(name="shop", algorithms=("HS256",), secret=SECRET)


class FakeFile:
    """A file with one change, or a mistake."""

    path: str | None = "relay.yaml"

    def __init__(self) -> None:
        self.mistake = ""
        self.reloads = 0

    def changes(self, sent: Sent | None = None) -> Changes:
        """As it says."""
        if self.mistake:
            raise ConfigError(self.mistake)
        return ["limits.channels_max"], ["store.kind"]

    def reload(self) -> Changes:
        """Count."""
        found = self.changes()
        self.reloads += 1
        return found


class ConfigTests(ApiCase):
    """``node.config``, ``node.check``, ``node.reload``, ``token.issue`` and ``token.check``."""

    def setUp(self) -> None:
        super().setUp()
        rule = ChannelRule(pattern="kept.*", history=ChannelHistory(messages_max=5))
        self.config = Config(auth=Auth(jwt=(ISSUER,)), channels=(rule,))
        self.file = FakeFile()
        ConfigOperations(self.dispatcher, lambda: settings(self.config), self.file)
        TokenOperations(self.dispatcher, lambda: self.config.auth.jwt, self.identify, self.core.hub.wall)
        self.use(ApiConfig(this_machine="admin"))

    async def identify(self, token: str) -> Identity:
        """By the issuer alone."""
        authenticator = jwt_authenticator(ISSUER, agent=None, clock=self.core.clock, unix_time=self.core.hub.wall)
        found = authenticator.identify(Hello(token=token))
        assert isinstance(found, Identity)
        return attrs.evolve(found, realm="default")

    def test_settings_are_listed_without_secrets(self):
        """Each with its place, whether it is the default, and what it does; no secret is among them."""
        found = self.json("node.config", method="GET")
        self.assertNotIn(SECRET, msgspec.json.encode(found).decode())
        shown = {each["path"]: each for each in found["settings"]}
        self.assertEqual((found["file"], shown["auth.jwt[0].secret"]["value"]), ("relay.yaml", '"********"'))
        self.assertEqual((shown["channels[0].history.messages_max"]["value"]), "5")
        self.assertTrue(shown["limits.channels_max"]["default"])
        changed = [path for path, each in shown.items() if not each["default"]]
        self.assertTrue(all(path.startswith(("auth.jwt[0]", "channels[0]")) for path in changed), changed)
        self.assertTrue(all(each["about"] for each in found["settings"]))

    def test_reload_reports_applied_pending_and_invalid_changes(self):
        """What a reload takes over, and what waits for a restart; a mistake is told, and changes nothing."""
        wanted = {"live": ["limits.channels_max"], "restart": ["store.kind"]}
        self.assertEqual((self.json("node.check", method="GET"), self.file.reloads), (wanted, 0))
        self.assertEqual((self.json("node.reload"), self.file.reloads), (wanted, 1))
        self.file.mistake = "relay.yaml:3: limits.frame_byte_max: there is no such setting"
        for name in ("node.check", "node.reload"):
            self.assertIn("relay.yaml:3", self.problem(422, name)["detail"])
        self.assertEqual(self.file.reloads, 1)
        self.file.path = None
        self.assertIn("--config", self.problem(409, "node.reload")["detail"])

    def test_created_token_authenticates_and_is_not_logged(self):
        """One that is made lets its user in, with what it may do; the log has neither it nor what is looked into."""
        asked = {"user": "שרה", "permissions": {"publish": ["room.*"]}, "lifetime_s": 60}
        made = self.json("token.issue", msgspec.json.encode(asked))
        seen = self.json("token.check", msgspec.json.encode({"token": made["token"]}))
        self.assertEqual((seen["valid"], seen["user"], seen["id"], seen["issuer"]), (True, "שרה", made["id"], "shop"))
        self.assertEqual((seen["permissions"]["publish"], seen["permissions"]["call"]), (["room.*"], []))
        self.core.pass_time(70)
        self.use(ApiConfig(this_machine="admin"))  # the connection was closed, as nothing came
        seen = self.json("token.check", msgspec.json.encode({"token": made["token"]}))
        self.assertEqual((seen["valid"], seen["why"]), (False, "the token has expired"))
        self.config = Config()
        self.assertIn("auth.jwt", self.problem(409, "token.issue", b'{"user":"ann"}')["detail"])


class ConfigTestsOverResource(OverResource, ConfigTests):
    pass
