"""JWT verification keys, from a shared secret, a PEM file or a JSON Web Key Set URL (RFC 7517).

A key's algorithm is determined by the key and the configuration, and never by the token:

    secret                        those of HS256, HS384 and HS512 that are configured
    RSA, 2048-8192 bits           the key's ``alg`` in a key set, or else the one that the configuration selects
    EC on P-256, P-384, P-521     ES256, ES384, ES512
    Ed25519                       EdDSA, also called Ed25519 (RFC 9864)

A key set is fetched on first use, and then every ``cache_s`` seconds in the background. A login waits for a request
only if its key is not cached. An unknown key ID triggers a refetch, but at most once every ``REFETCH_S_MIN`` seconds,
so that made-up IDs cannot cause a flood of requests. In between, an ID that no fetch has looked for may be that of the
issuer's next key, so its login fails only temporarily. Waiting instead would let made-up IDs fill ``auth.pending_max``.

If a request fails, the previous set remains valid for ``STALE_S_MAX`` seconds. If there is no previous set, logins fail
with ``AuthUnavailable``. A fetched set with no usable keys invalidates the previous set, because it means that the
issuer has withdrawn its keys.

A session's key counts as withdrawn only if it is missing from a set that was requested after the login. An older set
proves nothing, because the session may have logged in on another node, which already had the issuer's next key.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Awaitable, Callable, Sequence
from hashlib import sha256
from itertools import islice
from typing import Any, Final, Protocol

import attrs
import msgspec
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ec import EllipticCurvePublicKey
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PublicKey
from cryptography.hazmat.primitives.asymmetric.rsa import RSAPublicKey
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat, load_pem_public_key
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from twisted.logger import Logger
from twisted.web.iweb import IAgent

from relay.core.auth.grant import Declined
from relay.errors import AuthUnavailable, ConfigError
from relay.util.http_fetch import FetchFailed, fetch
from relay.util.redaction import redact_url

SECRET_BYTES_MIN: Final = 32  # RFC 7518 section 3.2: a key of at least the size of the hash
RSA_BITS_MIN: Final = 2048  # RFC 7518 section 3.3
RSA_BITS_MAX: Final = 8192  # larger keys take milliseconds to verify
KEYS_MAX: Final = 64
REMEMBERED_IDS_MAX: Final = 256
SET_BYTES_MAX: Final = 262_144
REFETCH_S_MIN: Final = 5.0
RETRY_AFTER_S_MAX: Final = 300.0
"""The longest ``Retry-After`` delay that is honoured from a key set server."""
STALE_S_MAX: Final = 86_400.0
FINGERPRINT_CHARACTERS: Final = 16

ALGORITHM_ALIASES: Final = {"Ed25519": "EdDSA"}
"""Maps alternative algorithm names to the canonical ones."""
HMAC_ALGORITHMS: Final = ("HS256", "HS384", "HS512")
RSA_ALGORITHMS: Final = ("RS256", "RS384", "RS512", "PS256", "PS384", "PS512")
_CURVE_ALGORITHMS: Final = {"secp256r1": "ES256", "secp384r1": "ES384", "secp521r1": "ES512"}

log = Logger()


class KeysUnavailable(AuthUnavailable):
    """An issuer's keys cannot be fetched. Another issuer may still accept the token."""


class KeyNotFetched(Declined):
    """A token's key may be newer than the cached set. If no other authenticator decides, the client should retry."""


@attrs.frozen
class VerifyKey:
    """A verification key and the only algorithm it may be used with. An empty ``kid`` matches any key ID.

    Only the keys of a key set have a ``fingerprint``. Unlike ``kid``, an issuer cannot reuse it for another key.
    """

    algorithm: str
    key: Any = attrs.field(repr=False)
    kid: str = ""
    fingerprint: str = ""


class KeySource(Protocol):
    """Provides the verification keys of one issuer."""

    def find(self, kid: str, algorithm: str) -> Sequence[VerifyKey] | Awaitable[Sequence[VerifyKey]]:
        """Return the candidate keys, possibly none, for a key ID ("" if the token has none) and algorithm."""

    def cached(self, kid: str, algorithm: str) -> Sequence[VerifyKey]:
        """Return the candidate keys that are available without a request."""

    def stop(self) -> None:
        """Cancel any request in flight."""


def matching_keys(keys: Sequence[VerifyKey], kid: str, algorithm: str) -> list[VerifyKey]:
    """Select the keys that match ``algorithm`` and ``kid``. An empty ID on either side matches any ID."""
    return [key for key in keys if key.algorithm == algorithm and (not kid or key.kid in ("", kid))]


class FixedKeys:
    """A key source with a fixed list of keys."""

    def __init__(self, keys: Sequence[VerifyKey]) -> None:
        self._keys = tuple(keys)

    def find(self, kid: str, algorithm: str) -> Sequence[VerifyKey]:
        """Return the keys that match the key ID and algorithm."""
        return matching_keys(self._keys, kid, algorithm)

    cached = find

    def stop(self) -> None:
        """Do nothing, since this source makes no requests."""


def secret_key(secret: str, setting: str, allow_short: bool = False, algorithm: str = "HS256") -> VerifyKey:
    """Create an HMAC key. Raises ``ConfigError`` if the secret is too short or looks like a public key."""
    from jwt import InvalidKeyError, Key  # imported lazily: a node without auth.jwt does not need PyJWT

    key = secret.encode()
    if len(key) < SECRET_BYTES_MIN and not allow_short:
        raise ConfigError(f"{setting}: the secret has {len(key)} bytes, at least {SECRET_BYTES_MIN} are needed")
    if b"-----BEGIN" in key or key.startswith((b"ssh-", b"ecdsa-")):
        raise ConfigError(f"{setting}: the secret is a key or certificate; use public_key_file")
    try:
        Key.load(key, algorithm)
    except InvalidKeyError as error:
        raise ConfigError(f"{setting}: the secret cannot be used; give the text that signs tokens ({error})") from None
    return VerifyKey(algorithm, key)


def pem_key(pem: bytes, setting: str, rsa_algorithm: str = "RS256") -> VerifyKey:
    """Load a PEM public key or certificate. Raises ``ConfigError`` if it is invalid or unsupported."""
    if b"PRIVATE KEY" in pem:
        raise ConfigError(f"{setting}: the file has a private key; relay needs only the public one")
    try:
        if b"BEGIN CERTIFICATE" in pem:
            key: object = x509.load_pem_x509_certificate(pem).public_key()
        else:
            key = load_pem_public_key(pem)
    except ValueError as error:
        raise ConfigError(f"{setting}: the file has no public key in PEM: {error}") from None

    algorithm = algorithm_of(key, rsa_algorithm)
    if algorithm is None:
        raise ConfigError(
            f"{setting}: expected an RSA key of at least 2048 bits, or a P-256, P-384, P-521 or Ed25519 key"
        )
    return VerifyKey(algorithm, key)


def algorithm_of(key: object, rsa_algorithm: str = "RS256") -> str | None:
    """Return the algorithm for a public key, or None if the key's type or size is unsupported."""
    if isinstance(key, RSAPublicKey) and RSA_BITS_MIN <= key.key_size <= RSA_BITS_MAX:
        return rsa_algorithm
    if isinstance(key, EllipticCurvePublicKey):
        return _CURVE_ALGORITHMS.get(key.curve.name)
    if isinstance(key, Ed25519PublicKey):
        return "EdDSA"
    return None


class _KeySet(msgspec.Struct):
    keys: list[dict[str, Any]]


def parse_key_set(data: bytes, rsa_algorithm: str = "RS256") -> list[VerifyKey]:
    """Parse a JSON Web Key Set, skipping encryption keys, secrets and unknown key types.

    ``rsa_algorithm`` applies to the RSA keys that do not name an algorithm.

    Raises:
        ValueError: If ``data`` is not a key set.
    """
    try:
        entries = msgspec.json.decode(data, type=_KeySet).keys
    except (msgspec.DecodeError, RecursionError, UnicodeDecodeError) as error:
        raise ValueError(f"the response is not a JSON Web Key Set: {error}") from None

    keys = (_parse_jwk(entry, rsa_algorithm) for entry in entries)
    usable_keys = (key for key in keys if key is not None)
    return list(islice(usable_keys, KEYS_MAX))


def _parse_jwk(jwk: dict[str, Any], rsa_algorithm: str) -> VerifyKey | None:
    # Skip symmetric keys: a secret that anyone can fetch is not secret.
    if jwk.get("kty") not in ("RSA", "EC", "OKP") or jwk.get("use", "sig") != "sig":
        return None
    operations = jwk.get("key_ops", ["verify"])
    if not isinstance(operations, list) or "verify" not in operations:
        return None
    kid = jwk.get("kid", "")
    is_private_key = "d" in jwk
    if not isinstance(kid, str) or is_private_key:
        return None

    from jwt import PyJWK, PyJWTError  # imported lazily: a node without auth.jwt does not need PyJWT

    try:
        key = PyJWK({name: value for name, value in jwk.items() if name != "alg"}).key
    except PyJWTError, ValueError, TypeError, KeyError, AttributeError:
        return None

    if jwk.get("alg") in RSA_ALGORITHMS:
        rsa_algorithm = jwk["alg"]
    algorithm = algorithm_of(key, rsa_algorithm)
    declared = jwk.get("alg", algorithm)
    if algorithm is None or algorithm not in (declared, ALGORITHM_ALIASES.get(str(declared))):
        return None
    encoded = key.public_bytes(Encoding.DER, PublicFormat.SubjectPublicKeyInfo)
    return VerifyKey(algorithm, key, kid, sha256(encoded).hexdigest()[:FINGERPRINT_CHARACTERS])


class RemoteKeys:
    """A key source that fetches and caches a JSON Web Key Set. ``clock`` must be monotonic.

    Args:
        review_sessions: Is called after a fetch that may have changed an answer of ``has_withdrawn``.
    """

    def __init__(
        self,
        url: str,
        *,
        agent: IAgent,
        clock: IReactorTime,
        cache_s: float,
        timeout_s: float,
        unix_time: Callable[[], float] = lambda: 0.0,
        rsa_algorithm: str = "RS256",
        review_sessions: Callable[[], None] = lambda: None,
    ) -> None:
        self._url = url
        self._rsa_algorithm = rsa_algorithm
        self._agent = agent
        self._clock = clock
        self._cache_s = cache_s
        self._timeout_s = timeout_s
        self._unix_time = unix_time
        self._refetch_delay_s = REFETCH_S_MIN
        self._keys: list[VerifyKey] | None = None
        self._fetched_at = 0.0
        # The key IDs that tokens have named in vain since the last fetch, and those on which a fetch has decided.
        self._sought_ids: deque[str] = deque(maxlen=REMEMBERED_IDS_MAX)
        self._decided_ids: deque[str] = deque(maxlen=REMEMBERED_IDS_MAX)
        self._review_sessions = review_sessions
        self._fingerprints: frozenset[str] = frozenset()
        self._fingerprints_unix_time = 0.0
        self._has_undecided_sessions = False
        self._requested_at: float | None = None
        self._waiters: list[Deferred[None]] = []
        self._request: Deferred[None] | None = None
        self._refresh_timer: IDelayedCall | None = None
        self._is_stopped = False
        self.fetches = 0
        self.failures = 0

    def find(self, kid: str, algorithm: str) -> Sequence[VerifyKey] | Awaitable[Sequence[VerifyKey]]:
        """Return matching keys, fetching if needed.

        Raises:
            KeysUnavailable: No valid set can be obtained.
            KeyNotFetched: The key ID is new, and it is too early for another fetch.
        """
        keys = self.cached(kid, algorithm)
        is_new_id = not keys and kid != "" and kid not in self._decided_ids
        if is_new_id and kid not in self._sought_ids:
            self._sought_ids.append(kid)

        now = self._clock.seconds()
        can_fetch = self._request is not None or not self._is_too_early_to_refetch(now)
        if not can_fetch:
            if is_new_id and self._valid_keys():
                raise KeyNotFetched("the token was signed with a key that has not been fetched yet; try again")
            return self._find_cached(kid, algorithm)

        if not keys:
            return self._fetch_and_find(kid, algorithm)
        if now - self._fetched_at >= self._cache_s:
            self._start_fetch()
        return keys

    def cached(self, kid: str, algorithm: str) -> Sequence[VerifyKey]:
        """Return the matching keys of the cached set, without starting a request."""
        return matching_keys(self._valid_keys(), kid, algorithm)

    def has_withdrawn(self, fingerprint: str, valid_at: float) -> bool:
        """Return whether a key that was valid at the Unix time ``valid_at`` is known to have left the set since."""
        if fingerprint in self._fingerprints:
            return False
        if self._fingerprints_unix_time > valid_at:
            return True

        self._has_undecided_sessions = True
        if self._requested_at is None:  # The session was restored or has migrated, and nobody has logged in here yet.
            self._start_fetch()
        return False

    def inherit(self, previous: RemoteKeys) -> None:
        """Take over the cached set of ``previous`` if it is the same set, and refresh it in the background."""
        is_same_set = self._url == previous._url and self._rsa_algorithm == previous._rsa_algorithm
        if is_same_set and self._keys is None and previous._keys is not None:
            self._keys = previous._keys
            self._fetched_at = previous._fetched_at
            self._decided_ids.extend(previous._decided_ids)
            self._fingerprints = previous._fingerprints
            self._fingerprints_unix_time = previous._fingerprints_unix_time
            self._start_fetch()

    def stop(self) -> None:
        """Stop refreshing, and cancel the request in flight. For the logins that wait for it, this is a failure."""
        self._is_stopped = True
        self._cancel_refresh()
        if self._request is not None:
            self._request.cancel()

    def _is_too_early_to_refetch(self, now: float) -> bool:
        return self._requested_at is not None and now - self._requested_at < self._refetch_delay_s

    def _valid_keys(self) -> list[VerifyKey]:
        """Return the cached set, or no keys if it is missing or too stale."""
        if self._keys is None or self._clock.seconds() - self._fetched_at > self._cache_s + STALE_S_MAX:
            return []
        return self._keys

    def _find_cached(self, kid: str, algorithm: str) -> list[VerifyKey]:
        """Return matching keys from the cached set. Raises ``AuthUnavailable`` if it is missing or too stale."""
        keys = self._valid_keys()
        if not keys:
            raise KeysUnavailable("the keys that verify tokens cannot be fetched; try again")
        return matching_keys(keys, kid, algorithm)

    async def _fetch_and_find(self, kid: str, algorithm: str) -> list[VerifyKey]:
        failures_before = self.failures
        await self._wait_for_fetch()
        keys = self._find_cached(kid, algorithm)
        if not keys and self.failures != failures_before:
            raise KeysUnavailable(
                "the token was signed with an unknown key, and newer keys cannot be fetched; try again"
            )
        return keys

    def _wait_for_fetch(self) -> Deferred[None]:
        """Start a request unless one is in flight, and return a Deferred that fires when the request ends.

        The Deferred succeeds even if the request fails.
        """
        waiter: Deferred[None] = Deferred(self._remove_waiter)
        self._waiters.append(waiter)
        self._start_fetch()
        return waiter

    def _start_fetch(self) -> None:
        if self._request is not None:
            return

        self._cancel_refresh()
        self._requested_at = self._clock.seconds()
        self._request = Deferred.fromCoroutine(self._fetch())
        self._request.addErrback(lambda failure: log.failure("fetching keys failed", failure=failure))
        self._request.addCallback(self._on_fetch_ended)

    def _cancel_refresh(self) -> None:
        if self._refresh_timer is not None and self._refresh_timer.active():
            self._refresh_timer.cancel()

    def _remove_waiter(self, waiter: Deferred[None]) -> None:
        """Remove a cancelled waiter. The request continues for the others."""
        if waiter in self._waiters:
            self._waiters.remove(waiter)

    def _on_fetch_ended(self, _: object) -> None:
        self._request = None
        # Without a timer, a quiet node would accept a withdrawn key for its next login, however much later that is.
        if (self._keys is not None or self._has_undecided_sessions) and not self._is_stopped:
            delay_s = max(self._cache_s, self._refetch_delay_s)
            self._refresh_timer = self._clock.callLater(delay_s, self._start_fetch)

        waiters = self._waiters
        self._waiters = []
        for waiter in waiters:
            waiter.callback(None)

    def _record_fingerprints(self, keys: Sequence[VerifyKey], requested_unix_time: float) -> None:
        """Note which keys the issuer publishes, and have the sessions reviewed if any may have lost its key."""
        fingerprints = frozenset(key.fingerprint for key in keys)
        needs_review = self._has_undecided_sessions or not fingerprints.issuperset(self._fingerprints)
        self._fingerprints = fingerprints
        self._fingerprints_unix_time = requested_unix_time
        self._has_undecided_sessions = False
        if needs_review:
            self._review_sessions()

    async def _fetch(self) -> None:
        self.fetches += 1
        requested_unix_time = self._unix_time()
        self._refetch_delay_s = REFETCH_S_MIN
        try:
            response = await fetch(
                self._agent,
                self._clock,
                b"GET",
                self._url,
                headers={b"Accept": b"application/json"},
                body=None,
                timeout_s=self._timeout_s,
                bytes_max=SET_BYTES_MAX,
            )
            if response.status != 200 or response.problem:
                retry_after_s = min(response.retry_after_s(self._unix_time()), RETRY_AFTER_S_MAX)
                self._refetch_delay_s = max(REFETCH_S_MIN, retry_after_s)
                raise FetchFailed(response.problem or f"status {response.status}")

            keys = parse_key_set(response.body, self._rsa_algorithm)
            self._record_fingerprints(keys, requested_unix_time)
            if not keys:
                self._keys = None
                raise FetchFailed("the key set has no usable key; tokens of this issuer are refused until it has one")
        except CancelledError:
            self.failures += 1
            return
        except (FetchFailed, ValueError) as error:
            self.failures += 1
            log.warn("keys from {url} cannot be fetched: {error}", url=redact_url(self._url), error=error)
            return

        self._keys = keys
        self._fetched_at = self._clock.seconds()
        # The set's own IDs are included, so that a key which is withdrawn later is not mistaken for a new one.
        for kid in (*self._sought_ids, *(key.kid for key in keys)):
            if kid not in self._decided_ids:
                self._decided_ids.append(kid)
        self._sought_ids.clear()
