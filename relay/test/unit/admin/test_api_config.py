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
from relay.node.config_view import list_settings
from relay.test.support.fixtures.admin_resource import OverResource
from relay.test.support.fixtures.api import ApiCase
from relay.wire.handshake import Hello

SECRET = "a secret that nobody is to see here"
ISSUER = Jwt(name="shop", algorithms=("HS256",), secret=SECRET)


class FakeFile:
    """A configuration file with fixed changes. It raises ``error``, if that is set."""

    path: str | None = "relay.yaml"

    def __init__(self) -> None:
        self.error = ""
        self.reloads = 0

    def changes(self, sent: Sent | None = None) -> Changes:
        if self.error:
            raise ConfigError(self.error)
        return ["limits.channels_max"], ["store.kind"]

    def reload(self) -> Changes:
        result = self.changes()
        self.reloads += 1
        return result


class ConfigTests(ApiCase):
    def setUp(self) -> None:
        super().setUp()
        rule = ChannelRule(pattern="kept.*", history=ChannelHistory(messages_max=5))
        self.config = Config(auth=Auth(jwt=(ISSUER,)), channels=(rule,))
        self.file = FakeFile()
        ConfigOperations(self.dispatcher, lambda: list_settings(self.config), self.file)
        TokenOperations(self.dispatcher, lambda: self.config.auth.jwt, self.identify, self.core.hub.unix_time)
        self.use(ApiConfig(this_machine="admin"))

    async def identify(self, token: str, realm) -> Identity:
        authenticator = jwt_authenticator(ISSUER, agent=None, clock=self.core.clock, unix_time=self.core.hub.unix_time)
        identity = authenticator.identify(Hello(token=token))
        assert isinstance(identity, Identity)
        return attrs.evolve(identity, realm="default")

    def test_settings_are_listed_without_secrets(self):
        response = self.json("node.config", method="GET")
        self.assertNotIn(SECRET, msgspec.json.encode(response).decode())
        by_path = {setting["path"]: setting for setting in response["settings"]}
        self.assertEqual((response["file"], by_path["auth.jwt[0].secret"]["value"]), ("relay.yaml", '"********"'))
        self.assertEqual((by_path["channels[0].history.messages_max"]["value"]), "5")
        self.assertTrue(by_path["limits.channels_max"]["default"])
        changed = [path for path, setting in by_path.items() if not setting["default"]]
        self.assertTrue(all(path.startswith(("auth.jwt[0]", "channels[0]")) for path in changed), changed)
        self.assertTrue(all(setting["about"] for setting in response["settings"]))

    def test_reload_reports_applied_pending_and_invalid_changes(self):
        expected = {"live": ["limits.channels_max"], "restart": ["store.kind"]}
        self.assertEqual((self.json("node.check", method="GET"), self.file.reloads), (expected, 0))
        self.assertEqual((self.json("node.reload"), self.file.reloads), (expected, 1))

        self.file.error = "relay.yaml:3: limits.frame_byte_max: there is no such setting"
        for name in ("node.check", "node.reload"):
            self.assertIn("relay.yaml:3", self.problem(422, name)["detail"])
        self.assertEqual(self.file.reloads, 1)

        self.file.path = None
        self.assertIn("--config", self.problem(409, "node.reload")["detail"])

    def test_created_token_authenticates_and_is_not_logged(self):
        request = {"user": "שרה", "permissions": {"publish": ["room.*"]}, "lifetime_s": 60}
        issued = self.json("token.issue", msgspec.json.encode(request))
        checked = self.json("token.check", msgspec.json.encode({"token": issued["token"]}))
        self.assertEqual(
            (checked["valid"], checked["user"], checked["id"], checked["issuer"]), (True, "שרה", issued["id"], "shop")
        )
        self.assertEqual((checked["permissions"]["publish"], checked["permissions"]["call"]), (["room.*"], []))

        self.core.pass_time(70)
        self.use(ApiConfig(this_machine="admin"))  # The idle connection has been closed.
        checked = self.json("token.check", msgspec.json.encode({"token": issued["token"]}))
        self.assertEqual((checked["valid"], checked["why"]), (False, "the token has expired"))

        self.config = Config()
        self.assertIn("auth.jwt", self.problem(409, "token.issue", b'{"user":"ann"}')["detail"])


class ConfigTestsOverResource(OverResource, ConfigTests):
    pass
