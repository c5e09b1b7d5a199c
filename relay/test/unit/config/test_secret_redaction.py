"""Tests that credentials are masked in all operator-facing text, and that a placeholder never becomes a secret."""

from __future__ import annotations

import json
from pathlib import Path

import jwt
import msgspec
from twisted.logger import LogLevel
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.monitoring.log_buffer import LogBuffer
from relay.admin.monitoring.rejection_log import RejectionLog
from relay.config.loader.error_messages import format_for_error
from relay.config.loader.load import load, mask_secrets, read
from relay.errors import ConfigError
from relay.node.config_view import list_settings
from relay.node.process.logs import json_line, text_line
from relay.util.redaction import redact, redact_url

TOKEN = jwt.encode({"sub": "ann"}, jwt.Key.load("k" * 32, "HS256"))
URL = "https://ann:hunter2@hooks.example/in?access_token=hunter2&page=1"


class RedactTests(SynchronousTestCase):
    def test_credentials_are_masked(self):
        for text, masked in (
            (URL, "https://********@hooks.example/in?access_token=********&page=1"),
            ("redis://:a/b@db/1 failed", "redis://********@db/1 failed"),
            (f"bad token {TOKEN}.", "bad token ********."),
            (f"Bearer relay_{'aB3-' * 10}xyZ", "Bearer relay_********"),
            ('{"a":{"Password": "x\\"y"},"b":1}', '{"a":{"Password": "********"},"b":1}'),
        ):
            self.assertEqual(redact(text), masked)

    def test_other_text_is_unchanged(self):
        for text in ("http://a.example/b@c?d=e", "relay_" + "a_metric_" * 4 + "seconds", "eyJ", '{"token":""}'):
            self.assertEqual(redact(text), text)

    def test_whole_url_may_have_any_password(self):
        for password in ("a b", 'a"b', "a@b", "a/b", "a#b", "[a"):
            masked = redact_url(f"https://ann:{password}@shop_api:8000/in")
            self.assertRegex(masked, r"^https://\*+@shop_api:8000/in$")

    def test_port_is_not_taken_for_a_password(self):
        for text in ("http://a.example:80/b@c", "http://a.example:80: refused ann@b.example"):
            self.assertEqual(redact(text), text)

    def test_logs_and_errors_are_redacted(self):
        event = {
            "log_format": "{url}: {error}",
            "url": URL,
            "error": ValueError(URL),
            "log_level": LogLevel.warn,
            "log_time": 0.0,
            "log_failure": Failure(ValueError(URL)),
        }
        recent = LogBuffer(1, lambda event: True)
        rejections = RejectionLog(lambda: 0.0, 1)
        recent(event)
        rejections.record_invalid_key("", URL)

        for text in (
            text_line(event),
            json_line(event),
            str(recent._lines),
            str(list(rejections)),
            format_for_error([URL]),
        ):
            self.assertIn("hooks.example", text)
            self.assertNotIn("hunter2", text)


class ConfigTests(SynchronousTestCase):
    def file(self, **sections):
        path = Path(self.mktemp() + ".json")
        path.write_text(json.dumps(sections))
        return str(path)

    def with_secret(self, secret):
        return self.file(auth={"jwt": [{"algorithms": ["HS256"], "secret": secret}]})

    def test_placeholder_is_refused(self):
        for secret, name in (("${KEY}", "KEY"), ("v1-${KEY:-x}", "KEY"), ("$KEY", "NAME")):
            error = self.assertRaises(ConfigError, load, self.with_secret(secret), {"KEY": "k" * 32})
            self.assertIn("auth.jwt[0].secret: variables are not expanded", str(error))
            self.assertIn(f"`secret: {{env: {name}}}`", str(error))

    def test_dollar_sign_is_allowed_in_a_secret(self):
        self.assertEqual(load(self.with_secret("$2b$pa$WORD"), {}).auth.jwt[0].secret, "$2b$pa$WORD")
        self.assertEqual(load(self.with_secret({"env": "KEY"}), {"KEY": "${X}"}).auth.jwt[0].secret, "${X}")

    def test_displayed_configuration_has_no_credentials(self):
        options = {"sasl.password": "hunter2", "sasl.mechanism": "PLAIN"}
        broker = {"kind": "kafka", "servers": ["k:1"], "options": options}
        path = self.file(auth={"jwt": [{"algorithms": ["RS256"], "jwks_url": URL}]}, bridges=[broker])
        config = read(path, {})
        for text in (str(msgspec.to_builtins(mask_secrets(config))), str(list(list_settings(config)))):
            self.assertNotIn("hunter2", text)
            self.assertIn("PLAIN", text)
