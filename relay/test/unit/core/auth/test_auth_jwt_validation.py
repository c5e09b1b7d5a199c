"""Tests how the JWT authenticator handles damaged tokens and the permissions claim."""

from __future__ import annotations

import base64
import hmac
import json
from typing import Any

from hypothesis import example, given, settings
from hypothesis import strategies as st

from relay.core.auth.grant import Declined
from relay.core.auth.jwt import JwtAuthenticator
from relay.errors import RelayError, Unauthenticated
from relay.test.support.fixtures.token import NOW, SECRET, TokenTestCase, pem, private_key, sign
from relay.wire.handshake import Hello

OTHER = "x" * 32
PUBLIC_KEY_KINDS = ("RS256", "ES256", "EdDSA")
ALPHABET = "ABCXYZabcxyz0189-_.=+/ é\n"


def encoded(data: bytes, form: str) -> str:
    """base64 as issuers write it, or nearly so."""
    text = base64.urlsafe_b64encode(data).decode()
    if form == "padded":
        return text
    text = text.rstrip("=")
    if form == "long":
        return text + "A" * ((5 - len(text) % 4) % 4)  # a length that no bytes have
    if form == "loose" and len(text) % 4 in (2, 3):
        # The last letter has bits that mean nothing.
        letters = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789-_"
        return text[:-1] + letters[letters.index(text[-1]) ^ 1]
    return text


def signed(header: bytes, payload: bytes, secret: str, forms: tuple[str, str, str]) -> str:
    """A token of these parts."""
    text = f"{encoded(header, forms[0])}.{encoded(payload, forms[1])}"
    mac = hmac.digest(secret.encode(), text.encode(), "sha256")
    return f"{text}.{encoded(mac, forms[2])}"


headers = st.one_of(
    st.sampled_from(
        [
            {"alg": "HS256"},
            {"alg": "HS256", "typ": "JWT"},
            {"alg": "HS256", "kid": "a"},
            {"alg": "HS256", "kid": 5},
            {"alg": "HS256", "crit": ["b64"], "b64": False},
            {"alg": "HS256", "b64": True},
            {"alg": "none"},
            {"alg": "HS512"},
            [],
            {},
        ]
    )
    .map(json.dumps)
    .map(str.encode),
    st.binary(max_size=8),
)
payloads = st.one_of(
    st.dictionaries(
        st.sampled_from(["sub", "exp", "nbf", "realm", "device", "jti", "permissions", "subscriptions", "x"]),
        st.sampled_from([None, "ann", "", 5, NOW + 60, NOW - 60, ["a"], [], {}, {"call": ["a"]}, True]),
    )
    .map(json.dumps)
    .map(str.encode),
    st.binary(max_size=12),
)
FORMS = ("plain", "padded", "loose", "long")
forms = st.tuples(*[st.sampled_from(["plain", "plain", *FORMS])] * 3)
tokens: st.SearchStrategy[str] = st.builds(signed, headers, payloads, st.sampled_from([SECRET, SECRET, OTHER]), forms)


@st.composite
def damaged(draw: st.DrawFn) -> str:
    """A token, or one with a letter changed, put in or left out."""
    token = draw(tokens)
    if draw(st.booleans()):
        return token
    place = draw(st.integers(0, len(token)))
    put: str = draw(st.sampled_from(["", *ALPHABET]))
    return token[:place] + put + token[place + draw(st.integers(0, 1)) :]


class TokenValidationTests(TokenTestCase):
    def public_key_authenticator(self, kind: str) -> JwtAuthenticator:
        return self.authenticator(algorithms=(kind,), public_key_file=self.key_file(pem(private_key(kind))))

    def outcomes(self, authenticator: JwtAuthenticator, given: list[str]) -> list[Any]:
        """What becomes of each token, in this order."""
        found: list[Any] = []
        for token in given:
            try:
                identity: Any = authenticator.authenticate(Hello(token=token), self.peer)
            except RelayError as error:
                found.append((type(error), str(error)))
            else:
                names = ("user", "realm", "device", "expires_at", "token_id", "subscriptions", "method")
                found.append([getattr(identity, name) for name in names] + [identity.permissions.permit])
        return found

    @settings(max_examples=400)
    @given(st.lists(damaged(), min_size=1, max_size=4))
    @example([sign({"sub": "ann"}), sign({"sub": "ann"}, key=OTHER), sign({"sub": "bob"})])
    def test_verdict_does_not_depend_on_earlier_tokens(self, tokens: list[str]) -> None:
        in_sequence = self.outcomes(self.authenticator(), tokens)
        in_isolation = [self.outcomes(self.authenticator(), [token])[0] for token in tokens]
        self.assertEqual(in_sequence, in_isolation)

    def test_altered_public_key_tokens_are_declined(self) -> None:
        """Only the original is accepted among tokens with changed claims, headers or signatures."""
        for kind in PUBLIC_KEY_KINDS:
            token = sign({"sub": "ann"}, kind)
            header, payload, signature = token.split(".")
            raw = base64.urlsafe_b64decode(signature + "==")
            wrong = [b"", raw[:-1], raw[1:], raw + b"\0", bytes(len(raw)), bytes([raw[0] ^ 1]) + raw[1:]]
            given = [
                token,
                *(f"{header}.{payload}.{encoded(each, 'plain')}" for each in wrong),
                *(f"{header}.{payload}.{encoded(raw, form)}" for form in ("loose", "long")),
                f"{header}.{sign({'sub': 'bob'}, kind).split('.')[1]}.{signature}",
                f"{sign({}, kind, kid='a').split('.')[0]}.{payload}.{signature}",
                signed(b'{"alg":"HS256"}', b'{"sub":"ann"}', pem(private_key(kind)).decode(), ("plain",) * 3),
            ]
            outcomes = self.outcomes(self.public_key_authenticator(kind), given)
            self.assertEqual([each[0] for each in outcomes], ["ann"] + [Declined] * (len(given) - 1))

    def test_invalid_permissions_are_rejected_every_time(self) -> None:
        """The cache of validated permissions holds only valid ones."""
        good, bad = (sign({"sub": "ann", "permissions": {"call": [each]}}) for each in ("a.b", "a.**.b"))
        found = self.outcomes(self.authenticator(), [bad, good, bad, good])
        self.assertEqual([each[0] for each in found], [Unauthenticated, "ann"] * 2)

    def test_equal_permissions_are_shared_between_users(self) -> None:
        permissions = {"subscribe": ["user.{user}"]}
        ann, bob = (self.identify(sign({"sub": user, "permissions": permissions})) for user in ("ann", "bob"))
        self.assertIs(ann.permissions.permit, bob.permissions.permit)
        self.assertEqual([each.permissions.allows("subscribe", "user.ann") for each in (ann, bob)], [True, False])
