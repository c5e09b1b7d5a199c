"""Key files for the secure channel: private identity keys and known server fingerprints.

See docs/integrations/secure-channel.md.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, MutableMapping
from pathlib import Path
from typing import Final

from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key

from relay.errors import ConfigError
from relay.util.atomic_write import PRIVATE_MODE, atomic_write, sync_parents
from relay.wire.secure import private_identity

IDENTITY_FILE: Final = "identity.key"


def load_identity(data: Path) -> bytes:
    """Return the node's 32-byte private key from ``identity.key`` in ``data``, creating the file if needed.

    The file is in PEM format (PKCS 8), which ``openssl pkey`` can read, and is readable by its owner only.

    Raises:
        ConfigError: If the file cannot be read or created.
    """
    file = data / IDENTITY_FILE
    try:
        if not file.exists():
            data.mkdir(parents=True, exist_ok=True)
            sync_parents(data)
            return write_identity(file)
    except OSError as error:
        raise ConfigError(f"{error.filename or file}: {error.strerror or error}") from None
    return read_identity(file)


def read_identity(file: Path) -> bytes:
    """Return the 32-byte Ed25519 private key in a PEM file, or raise ``ConfigError``."""
    try:
        key = load_pem_private_key(file.read_bytes(), None)
    except OSError as error:
        raise ConfigError(f"{error.filename or file}: {error.strerror or error}") from None
    except ValueError, TypeError, UnsupportedAlgorithm:
        raise ConfigError(f"{file}: expected a private key in PEM, without a password") from None
    if not isinstance(key, Ed25519PrivateKey):
        raise ConfigError(f"{file}: expected an Ed25519 key")
    return private_identity(key)


def write_identity(file: Path) -> bytes:
    """Generate a key, save it with owner-only permissions and return its 32 bytes. May raise ``OSError``."""
    key = Ed25519PrivateKey.generate()
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    atomic_write(file, pem, mode=PRIVATE_MODE)
    return private_identity(key)


class KnownKeys(MutableMapping[str, str]):
    """Maps server addresses to key fingerprints, for trust on first use.

    The mapping is saved to ``file`` as JSON after each change. ``ConfigError`` is raised if the file is invalid or
    cannot be read or written.
    """

    def __init__(self, file: Path) -> None:
        self._file = file
        try:
            self._keys: dict[str, str] = json.loads(file.read_text("utf-8")) if file.exists() else {}
        except OSError as error:
            raise ConfigError(f"{file}: {error.strerror or error}") from None
        except ValueError:
            raise ConfigError(f"{file}: expected a JSON object of addresses and fingerprints") from None
        if not isinstance(self._keys, dict):
            raise ConfigError(f"{file}: expected a JSON object of addresses and fingerprints")

    def __getitem__(self, address: str) -> str:
        return self._keys[address]

    def __setitem__(self, address: str, fingerprint: str) -> None:
        self._write({**self._keys, address: fingerprint})

    def __delitem__(self, address: str) -> None:
        self._write({server: fingerprint for server, fingerprint in self._keys.items() if server != address})

    def __iter__(self) -> Iterator[str]:
        return iter(self._keys)

    def __len__(self) -> int:
        return len(self._keys)

    def _write(self, fingerprints: dict[str, str]) -> None:
        try:
            self._file.parent.mkdir(parents=True, exist_ok=True)
            atomic_write(self._file, json.dumps(fingerprints, indent=1).encode() + b"\n")
        except OSError as error:
            raise ConfigError(f"{error.filename or self._file}: {error.strerror or error}") from None
        self._keys = fingerprints
