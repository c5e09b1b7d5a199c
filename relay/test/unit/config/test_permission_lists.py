"""Tests that every way to create a token supports every list of ``Permit``."""

import re
from importlib.resources import files
from pathlib import Path
from typing import get_args

import jwt
import msgspec
from click.testing import CliRunner
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.handlers.tokens import TokenOperations
from relay.backend import Backend
from relay.cli.tokens import create
from relay.config._permission_lists import LIST_NAMES, nest_lists
from relay.config.auth import Permit
from relay.core.auth.grant import pattern_lists
from relay.core.permissions import Action
from relay.errors import BadBody, ConfigError
from relay.test.support.fixtures.credentials import ISSUER, Credentials

LISTS = {name: (f"for.{name}",) for name in LIST_NAMES}


def lists_in(token):
    claims = jwt.decode(token, options={"verify_signature": False})
    return dict(pattern_lists(msgspec.convert(claims["permissions"], Permit)))


class PermissionListTests(SynchronousTestCase):
    def issue(self, permissions):
        node = Credentials(self.mktemp())
        TokenOperations(node.dispatcher, lambda: (ISSUER,), node.chain.identify_token, node.core.hub.unix_time)
        return node.ask("token.issue", user="ann", permissions=permissions).token

    def sign(self, permissions):
        with Backend("http://127.0.0.1:1", secret=ISSUER.secret) as backend:
            return backend.token("ann", permissions=permissions)

    def test_admin_api_signs_every_list(self):
        self.assertEqual(lists_in(self.issue(LISTS)), LISTS)

    def test_admin_api_refuses_a_section_as_a_list(self):
        self.assertRaises(BadBody, self.issue, {"deny": ["room.staff"]})

    def test_backend_signs_every_list(self):
        self.assertEqual(lists_in(self.sign(nest_lists(LISTS))), LISTS)

    def test_backend_refuses_a_string_in_a_section(self):
        error = self.assertRaises(ConfigError, self.sign, {"deny": {"publish": "room.*"}})
        self.assertIn("deny.publish needs a list", str(error))

    def test_command_signs_every_list(self):
        path = Path(self.mktemp() + ".yaml")
        path.write_text(f"auth: {{jwt: [{{algorithms: [HS256], secret: {'s' * 32}}}]}}")
        options = [f"--{re.sub('[._]', '-', name)}={pattern}" for name, (pattern,) in LISTS.items()]
        result = CliRunner().invoke(create, ["ann", f"--config={path}", *options], catch_exceptions=False)
        self.assertEqual(lists_in(result.output.strip()), LISTS)

    def test_console_offers_every_list(self):
        script = (files("relay.admin") / "console" / "tokens.js").read_text("utf-8")
        offered = re.search(r"const ACTIONS = .*?(\[.*?\])", script, re.DOTALL)[1]
        self.assertCountEqual(msgspec.json.decode(offered), LIST_NAMES)

    def test_type_annotation_has_every_action(self):
        actions = [name for name in LIST_NAMES if "." not in name and name != "user_channels"]
        self.assertCountEqual(get_args(Action), actions)
