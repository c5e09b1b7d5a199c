"""Password hashing with scrypt (RFC 7914).

A hash is stored as one line of text:

    scrypt$N$r$p$salt$hash        N, r, p in decimal; salt and hash in base64

The line includes the cost parameters, so the default cost can be raised without invalidating old hashes. Verification
needs 128·N·r bytes of memory and hashes about 2·N·r·p·128 bytes. Both are limited, because a configuration may contain
hashes pasted from elsewhere.

A password that relay has generated is too random to guess, so it needs no slow hash. It is stored like an API key:

    sha256$hash                   SHA-256 of the password, in hexadecimal

The hashes in Mosquitto's password files can be verified too, so that imported users keep their passwords. relay never
creates them, because they are much cheaper to attack:

    $6$salt$hash                  SHA-512 of the password followed by the salt
    $7$iterations$salt$hash       PBKDF2 with HMAC-SHA-512
"""

from __future__ import annotations

import base64
import binascii
import hashlib
import hmac
import re
import secrets
from typing import Final

import attrs

from relay.dialects.challenge_auth import salted_key

# 32 MiB and three passes: the cost that OWASP's password cheat sheet gives for servers that hash several at once.
N_DEFAULT: Final = 2**15
R_DEFAULT: Final = 8
P_DEFAULT: Final = 3
SALT_BYTES: Final = 16
HASH_BYTES: Final = 32
SALT_BYTES_MIN: Final = 8
MEMORY_BYTES_MAX: Final = 256 * 1024 * 1024
WORK_MAX: Final = 2**24  # N·r·p
PASSWORD_BYTES_MAX: Final = 1024
ITERATIONS_MAX: Final = 5_000_000
GENERATED_CHARACTERS: Final = 32
"""The length of a generated password. Its hexadecimal digits hold 128 random bits."""

_SCRYPT_LINE: Final = re.compile(
    r"scrypt\$([1-9][0-9]{0,8})\$([1-9][0-9]{0,4})\$([1-9][0-9]{0,4})\$([A-Za-z0-9+/=]{1,128})\$([A-Za-z0-9+/=]{1,128})"
)
_GENERATED_LINE: Final = re.compile(r"sha256\$([0-9a-f]{64})")
_MOSQUITTO_LINE: Final = re.compile(r"\$(?:6|7\$([1-9][0-9]{0,8}))\$([A-Za-z0-9+/=]{1,128})\$([A-Za-z0-9+/]{86}==)")


@attrs.frozen
class PasswordHash:
    """A scrypt hash with its salt and cost parameters."""

    n: int
    r: int
    p: int
    salt: bytes = attrs.field(repr=False)
    digest: bytes = attrs.field(repr=False)

    def line(self) -> str:
        """Format the hash as ``scrypt$N$r$p$salt$hash``."""
        salt = base64.b64encode(self.salt).decode()
        digest = base64.b64encode(self.digest).decode()
        return f"scrypt${self.n}${self.r}${self.p}${salt}${digest}"

    def verify(self, password: str) -> bool:
        """Check ``password``. This takes tens to hundreds of milliseconds, so never call it in the reactor thread."""
        digest = _scrypt(password, self.salt, self.n, self.r, self.p, len(self.digest))
        return hmac.compare_digest(digest, self.digest)

    def decoy(self, user: str = "") -> PasswordHash:
        """Return a hash of equal cost that matches no password, for checking the unknown ``user`` in constant time."""
        return attrs.evolve(self, digest=_decoy_digest(user, len(self.digest)))


@attrs.frozen
class MosquittoHash:
    """A hash from a Mosquitto password file. ``iterations`` is 0 for the plain SHA-512 format."""

    iterations: int
    salt: bytes = attrs.field(repr=False)
    digest: bytes = attrs.field(repr=False)

    def line(self) -> str:
        """Format the hash as Mosquitto does."""
        salt = base64.b64encode(self.salt).decode()
        digest = base64.b64encode(self.digest).decode()
        return f"$7${self.iterations}${salt}${digest}" if self.iterations else f"$6${salt}${digest}"

    def verify(self, password: str) -> bool:
        """Check ``password``. This can be slow, so never call it in the reactor thread."""
        data = password.encode("utf-8", "surrogatepass")
        if self.iterations:
            return hmac.compare_digest(hashlib.pbkdf2_hmac("sha512", data, self.salt, self.iterations), self.digest)
        return hmac.compare_digest(hashlib.sha512(data + self.salt).digest(), self.digest)

    def decoy(self, user: str = "") -> MosquittoHash:
        """Return a hash of equal cost that matches no password, for checking the unknown ``user`` in constant time."""
        return attrs.evolve(self, digest=_decoy_digest(user, len(self.digest)))


@attrs.frozen
class GeneratedHash:
    """The hash of a generated password, which is quick enough to check in the reactor thread."""

    digest: bytes = attrs.field(repr=False)

    def line(self) -> str:
        """Format the hash as ``sha256$hash``."""
        return f"sha256${self.digest.hex()}"

    def verify(self, password: str) -> bool:
        """Check ``password``. A short one never matches, because this hash would not protect it."""
        digest = hashlib.sha256(password.encode("utf-8", "surrogatepass")).digest()
        return len(password) >= GENERATED_CHARACTERS and hmac.compare_digest(digest, self.digest)

    def decoy(self, user: str = "") -> GeneratedHash:
        """Return a hash of equal cost that matches no password, for checking the unknown ``user`` in constant time."""
        return GeneratedHash(_decoy_digest(user, len(self.digest)))


@attrs.frozen
class SaltedSecret:
    """A salted WAMP-CRA secret, as an authenticator procedure returns it."""

    iterations: int
    keylen: int
    salt: str = attrs.field(repr=False)
    key: str = attrs.field(repr=False)

    def line(self) -> str:
        """Format the secret as in ``auth.wamp``."""
        return f"pbkdf2${self.iterations}${self.keylen}${self.salt}${self.key}"

    def verify(self, password: str) -> bool:
        """Check ``password``. This can be slow, so never call it in the reactor thread."""
        derived = salted_key(password, self.salt, self.iterations, self.keylen)
        return hmac.compare_digest(derived.encode(), self.key.encode())


StoredHash = PasswordHash | MosquittoHash | GeneratedHash
CheckableHash = StoredHash | SaltedSecret


def generate_password() -> tuple[str, GeneratedHash]:
    """Return a new random password and its hash."""
    password = secrets.token_hex(GENERATED_CHARACTERS // 2)
    return password, GeneratedHash(hashlib.sha256(password.encode()).digest())


def _decoy_digest(user: str, size: int) -> bytes:
    # If unknown users shared a decoy, their checks would be merged, and the timing would show that they are unknown.
    return hashlib.shake_256(user.encode("utf-8", "surrogatepass")).digest(size)


def hash_password(
    password: str, salt: bytes, n: int = N_DEFAULT, r: int = R_DEFAULT, p: int = P_DEFAULT
) -> PasswordHash:
    """Hash ``password`` with ``salt``, which should be ``SALT_BYTES`` random bytes. Raises ``ValueError``."""
    _check_cost(n, r, p)
    if len(salt) < SALT_BYTES_MIN:
        raise ValueError(f"the salt has {len(salt)} bytes; at least {SALT_BYTES_MIN} are needed")
    if not password or len(password.encode()) > PASSWORD_BYTES_MAX:
        raise ValueError(f"a password must have 1 to {PASSWORD_BYTES_MAX} bytes")
    return PasswordHash(n, r, p, salt, _scrypt(password, salt, n, r, p, HASH_BYTES))


def parse(line: str) -> StoredHash:
    """Parse a hash. Raises ``ValueError`` if it is invalid; the message never includes the hash itself."""
    match = _GENERATED_LINE.fullmatch(line.strip())
    if match is not None:
        return GeneratedHash(bytes.fromhex(match[1]))

    match = _MOSQUITTO_LINE.fullmatch(line.strip())
    if match is not None:
        iterations = int(match[1] or 0)
        if iterations > ITERATIONS_MAX:
            raise ValueError(f"the hash has more than {ITERATIONS_MAX} iterations")
        return MosquittoHash(iterations, *_salt_and_digest(match[2], match[3]))

    match = _SCRYPT_LINE.fullmatch(line.strip())
    if match is None:
        raise ValueError(
            "expected scrypt$N$r$p$salt$hash with salt and hash in base64, sha256$hash in hexadecimal, "
            "or Mosquitto's $6$ or $7$ hash"
        )
    n, r, p = (int(number) for number in match.groups()[:3])
    _check_cost(n, r, p)
    return PasswordHash(n, r, p, *_salt_and_digest(match[4], match[5]))


def _salt_and_digest(*encoded: str) -> tuple[bytes, bytes]:
    try:
        salt, digest = (base64.b64decode(text, validate=True) for text in encoded)
    except binascii.Error:
        raise ValueError("salt or hash is not base64") from None
    if len(salt) < SALT_BYTES_MIN or len(digest) < SALT_BYTES:
        raise ValueError("salt or hash is too short")
    return salt, digest


def _check_cost(n: int, r: int, p: int) -> None:
    if n < 2 or n & (n - 1):
        raise ValueError(f"N must be a power of two, it is {n}")
    if 128 * n * r > MEMORY_BYTES_MAX or n * r * p > WORK_MAX:
        raise ValueError("N, r and p ask for too much memory or time")


def _scrypt(password: str, salt: bytes, n: int, r: int, p: int, size: int) -> bytes:
    # OpenSSL needs memory for its own blocks in addition to the algorithm's 128·N·r bytes.
    memory = 128 * r * (n + p + 2) + 65_536
    return hashlib.scrypt(
        password.encode("utf-8", "surrogatepass"), salt=salt, n=n, r=r, p=p, maxmem=memory, dklen=size
    )
