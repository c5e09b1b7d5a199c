"""The application behind a site: its token issuer, its login view, and each tenant's procedures."""

import json
import time
from functools import cache, partial

import jwt
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat

from relay.test.support.access.application import ApplicationServer, serve_in_background
from relay.test.support.access.clients import Login, public_key, signing_key
from relay.test.support.access.model import REALMS
from relay.test.support.access.nodes import SERVICE_PERMISSIONS
from relay.test.support.access.sites.clients import WampUser
from relay.test.support.access.sites.logins import WEBHOOK_KEY
from relay.test.support.access.sites.world import (
    AUTHENTICATOR,
    AUTHORIZERS,
    GUEST_ROLE,
    PROCEDURE_ROLES,
    PROCEDURES,
    REFUSING_AUTHENTICATOR,
    WEBHOOK_USER,
    Token,
    authorizer_verdict,
    secret_of,
)

APPLICATION_URL = "http://application.invalid"
"""Stands for the application's address in drawn settings."""
PUBLIC_KEY_FILE = "issuer.pem"
SERVICE = "service"
SERVICE_USERS = [
    {
        "name": SERVICE,
        "realm": realm,
        "secret": secret_of(SERVICE),
        "authrole": SERVICE,
        "listeners": ["web"],
        "permissions": SERVICE_PERMISSIONS,
    }
    for realm in REALMS
]


@cache
def issuer_pem(setting):
    """Return the public key that belongs in a setting of ``auth.jwt``. Each setting has another one."""
    return signing_key(setting).public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo).decode()


def sign(key, claims):
    """Return a token whose text has the model's times as real ones."""
    setting, value = key
    real_claims = claims | {name: time.time() + claims[name] for name in ("iat", "exp")}
    if setting == "secret":
        # HMAC pads a short key with zeros anyway, and PyJWT would warn about it.
        return Token(key, claims, jwt.encode(real_claims, jwt.Key.load(value.ljust(32, "\0"), "HS256")))
    return Token(key, claims, jwt.encode(real_claims, jwt.Key.load(signing_key(setting), "EdDSA")))


def log_in_service(node, realm):
    client = WampUser(SERVICE)
    assert client.log_in(node, Login(SERVICE, secret_of(SERVICE), challenge="wampcra", realm=realm))
    return client


class SiteApplication(ApplicationServer):
    """Answers the nodes, and records what they tell each tenant.

    Attributes:
        ahead_s: How far the nodes' clocks are ahead of the real one.
        seen_by_tenants: The realm of each procedure that was called, and its arguments as text.
    """

    def __init__(self):
        super().__init__()
        self.ahead_s = 0
        self.seen_by_tenants = []

    def respond(self, path, request, headers):
        """Return the key set, or the login view's response. None refuses."""
        if path == "/keys":
            return {"keys": [jwt.algorithms.OKPAlgorithm.to_jwk(signing_key("jwks_url").public_key(), as_dict=True)]}
        if headers.get("Authorization") != f"Bearer {secret_of('the-webhook')}":
            return None
        proofs = (headers.get("Cookie", "").removeprefix("sessionid="), headers.get("X-Session"), request["password"])
        if secret_of(WEBHOOK_USER) not in proofs and not self._is_own_token(request["token"]):
            return None
        return {"user": WEBHOOK_USER, "realm": "acme"} if "X-Tenant" in headers else {"user": WEBHOOK_USER}

    def _is_own_token(self, token):
        options = dict.fromkeys(("verify_exp", "verify_iat", "verify_aud"), False)
        try:
            claims = jwt.decode(token, jwt.Key.load(WEBHOOK_KEY[1], "HS256"), options=options)
        except jwt.PyJWTError:
            return False
        return claims["exp"] > time.time() + self.ahead_s

    def provide_procedures(self, node):
        """Provide each tenant's procedures until ``node`` stops."""
        for realm in REALMS:
            client = log_in_service(node, realm)
            functions = {AUTHENTICATOR: partial(_authenticate, realm), REFUSING_AUTHENTICATOR: _refuse}
            functions |= {name: partial(_authorize, name) for name in AUTHORIZERS}
            for name, function in functions.items():
                client.register(name, partial(self._record, realm, function))
            for name in PROCEDURES:
                assert client.provide(name)
            serve_in_background(client)

    def _record(self, realm, function, *arguments):
        self.seen_by_tenants.append((realm, json.dumps(arguments)))
        return function(*arguments)


def _authenticate(own_realm, realm, user, details):
    # An empty ticket is the method ``ticket``, but the procedure is asked about a guest, and gets no ticket.
    if details["authmethod"] == "anonymous" or (details["authmethod"] == "ticket" and "ticket" not in details):
        return GUEST_ROLE
    if user not in PROCEDURE_ROLES:
        raise PermissionError
    secret = secret_of(user)
    return {"role": PROCEDURE_ROLES[user][own_realm], "secret": secret, "pubkey": public_key(secret)}


def _refuse(*arguments):
    raise PermissionError


def _authorize(procedure, session, uri, action, options):
    return authorizer_verdict(procedure, uri, session["authmethod"], session["authextra"] or {})
