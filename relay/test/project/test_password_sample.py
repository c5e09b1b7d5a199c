"""Runs the guide's plugin that checks its own passwords, in a chain of authenticators."""

import hashlib
import sqlite3
from contextlib import closing

from twisted.internet.defer import ensureDeferred
from twisted.trial.unittest import SynchronousTestCase

from relay.config.auth import Anonymous, Auth, Permit
from relay.core.auth.chain import AuthenticatorChain
from relay.errors import Unauthenticated
from relay.test.support.doc_samples import samples
from relay.test.support.fakes_app import FakePeer, ThreadlessReactor
from relay.test.support.paths import DOCS
from relay.test.support.requirements import require
from relay.wire.handshake import Hello


class ReactorWithPool(ThreadlessReactor):
    def getThreadPool(self):  # noqa: N802
        return self


class PasswordSampleTests(SynchronousTestCase):
    def setUp(self):
        require("checkout")
        (sample,) = (each for each in samples(DOCS / "guides/authentication.md") if "class Accounts" in each.code)
        module = {"__name__": "accounts"}
        exec(compile(sample.code, sample.place, "exec"), module)

        module["DATABASE"] = self.mktemp()
        digest = hashlib.scrypt(b"right", salt=b"salt", n=16384, r=8, p=5)
        with closing(sqlite3.connect(module["DATABASE"])) as database, database:
            database.execute("CREATE TABLE users (name, salt, hash)")
            database.execute("INSERT INTO users VALUES ('ann', ?, ?)", (b"salt", digest))

        reactor = self.reactor = ReactorWithPool()
        auth = Auth(order=("anonymous",), anonymous=Anonymous(permissions=Permit()))
        self.chain = AuthenticatorChain(auth, reactor, None, reactor, [module["Accounts"]()], reactor.seconds)

    def log_in(self, user, password):
        login = ensureDeferred(self.chain.identify(Hello(user=user, password=password), FakePeer()))
        self.reactor.run_threads()
        return login

    def test_right_password_admits_the_user_to_their_own_channels(self):
        identity = self.successResultOf(self.log_in("ann", "right"))
        self.assertEqual((identity.user, identity.realm), ("ann", "default"))
        self.assertTrue(identity.permissions.allows("subscribe", "user.ann.orders"))
        self.assertFalse(identity.permissions.allows("subscribe", "user.bob.orders"))

    def test_wrong_password_is_refused(self):
        self.failureResultOf(self.log_in("ann", "wrong"), Unauthenticated)

    def test_unknown_user_is_refused(self):
        self.failureResultOf(self.log_in("bob", "right"), Unauthenticated)

    def test_login_without_a_password_goes_to_the_next_authenticator(self):
        self.assertEqual(self.successResultOf(self.log_in("", "")).method, "anonymous")
