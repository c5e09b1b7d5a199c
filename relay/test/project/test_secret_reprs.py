"""Checks that no record in relay shows a credential in its ``repr``."""

import ast
import re

from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import Auth, Jwt
from relay.config.bridges import Broker
from relay.test.support.paths import PACKAGE, TESTS
from relay.wire import kinds
from relay.wire.handshake import Hello, Login, Resume, write

SECRET = "do-not-show-this"
SECRET_FIELD = re.compile(r"(\w+_)?(token|password|secret|ticket|credential)")
TEXT_TYPE = re.compile(r"(Annotated\[)?(str|bytes)\b")
TOKEN_IDS = {"Sessions.token", "SessionShown.token", "RevokeToken.token", "Revocation.token", "Key.token"}
FENCING_TOKENS = {"ElectionShown.token"}


def unmasked_fields(record):
    """Yield the fields of a class whose names suggest a credential, and that its generated ``repr`` would show."""
    bases = [ast.unparse(base) for base in (*record.bases, *record.decorator_list)]
    if not bases or {"TypedDict", "Protocol"} & set(bases):
        return
    own_repr = "".join(ast.unparse(node) for node in record.body if getattr(node, "name", "") == "__repr__")
    for field in record.body:
        if not isinstance(field, ast.AnnAssign) or not TEXT_TYPE.match(ast.unparse(field.annotation)):
            continue
        name = field.target.id
        is_masked = repr(name) in own_repr if "masked_repr" in own_repr else own_repr and name not in own_repr
        if SECRET_FIELD.fullmatch(name) and not is_masked and "repr=False" not in ast.unparse(field):
            yield f"{record.name}.{name}"


class SecretReprTests(SynchronousTestCase):
    def test_every_record_masks_its_credentials(self):
        found = set()
        for path in PACKAGE.rglob("*.py"):
            if TESTS in path.parents:
                continue
            source = path.read_text("utf-8")
            if re.search(rf"\n    {SECRET_FIELD.pattern}:", source):
                records = [node for node in ast.parse(source).body if isinstance(node, ast.ClassDef)]
                found.update(field for record in records for field in unmasked_fields(record))
        self.assertEqual(found - TOKEN_IDS - FENCING_TOKENS, set())

    def test_login_shows_the_user_but_no_credentials(self):
        text = repr(Login(user="ann", password=SECRET, token=SECRET, resume=Resume("s", SECRET)))
        self.assertIn("user='ann'", text)
        self.assertNotIn(SECRET, text)

    def test_encoded_hello(self):
        self.assertNotIn(SECRET, repr(write(kinds.HELLO, Hello(password=SECRET))))

    def test_configuration_built_in_code(self):
        self.assertNotIn(SECRET, repr(Auth(jwt=(Jwt(algorithms=("HS256",), secret=SECRET),))))

    def test_broker_options(self):
        self.assertNotIn(SECRET, repr(Broker(kind="kafka", servers=("k:1",), options={"sasl.password": SECRET})))
