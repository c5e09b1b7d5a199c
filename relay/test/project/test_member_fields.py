"""Checks that every description of a presence member has the fields that the server sends."""

import re

from twisted.trial.unittest import SynchronousTestCase

from relay.admin.schema.channels import MemberShown
from relay.test.support.paths import DOCS, PACKAGE, ROOT
from relay.wire.control import Member

FIELDS = set(Member.__struct_fields__)


def read_between(path, start, end):
    return path.read_text(encoding="utf-8").partition(start)[2].partition(end)[0]


class MemberFieldTests(SynchronousTestCase):
    def test_admin_reply_has_all_but_the_id(self):
        self.assertEqual(set(MemberShown.__struct_fields__), FIELDS - {"id"})

    def test_typescript_declaration(self):
        declaration = read_between(PACKAGE / "client/browser/relay.d.ts", "export interface Member<", "\n}")
        self.assertEqual(set(re.findall(r"^  (\w+)\??:", declaration, re.MULTILINE)), FIELDS)

    def test_go_client(self):
        declaration = read_between(ROOT / "clients/go/presence.go", "type memberBody struct", "\n}")
        self.assertEqual(set(re.findall(r'json:"(\w+)"', declaration)), FIELDS)

    def test_protocol_reference(self):
        description = read_between(DOCS / "reference/protocol.md", "members: [{", "}")
        self.assertEqual(set(re.findall(r"\w+", description)), FIELDS)
