"""Selects one of a listener's certificates by the server name that the client requests (SNI, RFC 6066 section 3).

``tls.directory`` holds ``NAME.crt`` and ``NAME.key`` pairs, or certbot's ``NAME/fullchain.pem`` and
``NAME/privkey.pem``. Server names are read from the certificates themselves. If two certificates cover the same name,
the one that expires later is used. If a certificate or its key cannot be loaded, the error is logged and the previously
loaded version stays in use. Other certificates are not affected.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, Final, NamedTuple

from cryptography import x509
from msgspec.structs import replace
from twisted.logger import Logger

from relay import config
from relay.errors import ConfigError

log = Logger()

LEFT_MIN: Final = 1 / 3
"""A certificate is due for renewal when less than this fraction of its lifetime remains."""


class SniCertificate(NamedTuple):
    """A loaded certificate. It expires at the Unix time ``expires_at``, and is due for renewal at ``renew_at``."""

    expires_at: float
    renew_at: float
    names: tuple[str, ...]
    context: Any


class SniCertificates:
    """The certificates in ``tls.directory``. ``load`` builds a context from files, and ``stamp`` detects changes."""

    def __init__(self, load: Callable[[config.Tls], Any], stamp: Callable[[config.Tls], object]) -> None:
        self._load = load
        self._stamp = stamp
        self._files: dict[str, tuple[object, SniCertificate | None]] = {}
        self._names: dict[str, SniCertificate] = {}

    def scan(self, options: config.Tls) -> None:
        """Scan the directory and load the certificates that have changed."""
        files: dict[str, tuple[object, SniCertificate | None]] = {}
        for pair in _find_key_pairs(options):
            stamp = pair, self._stamp(pair)
            previous_stamp, certificate = self._files.get(pair.certificate, (None, None))
            if stamp != previous_stamp:
                try:
                    certificate = _read_certificate(pair.certificate, self._load(pair))
                except ConfigError as error:
                    log.error("a certificate of tls.directory cannot be used: {error}", error=str(error))
            files[pair.certificate] = stamp, certificate
        self._files = files

        usable = [entry for _, entry in files.values() if entry is not None]
        usable.sort(key=lambda entry: entry.expires_at)
        self._names = {name: entry for entry in usable for name in entry.names}

    def find(self, name: str) -> SniCertificate | None:
        """Return the certificate for ``name``, if any.

        ``*.example.com`` matches ``a.example.com`` but not ``a.b.example.com``.
        """
        name = name.lower().rstrip(".")
        return self._names.get(name) or self._names.get("*." + name.partition(".")[2])

    def covers(self, name: str, now: float) -> bool:
        """Return whether ``name`` has a certificate that is not due for renewal at Unix time ``now``."""
        certificate = self.find(name)
        return certificate is not None and now < certificate.renew_at

    def choose(self, connection: Any) -> None:
        """Switch the connection to the requested name's certificate. This is OpenSSL's server name callback."""
        certificate = self.find((connection.get_servername() or b"").decode("latin-1"))
        if certificate is not None:
            connection.set_context(certificate.context)


def _find_key_pairs(options: config.Tls) -> Iterator[config.Tls]:
    if not options.directory:
        return
    yield options
    directory = Path(options.directory)
    for file in sorted(directory.glob("*.crt")):
        if file.with_suffix(".key").exists():
            yield replace(options, certificate=str(file), key=str(file.with_suffix(".key")))
    for file in sorted(directory.glob("*/fullchain.pem")):
        yield replace(options, certificate=str(file), key=str(file.with_name("privkey.pem")))


def _read_certificate(file: str, context: object) -> SniCertificate:
    try:
        certificate = x509.load_pem_x509_certificate(Path(file).read_bytes())
        alt_names = [
            extension.value
            for extension in certificate.extensions
            if isinstance(extension.value, x509.SubjectAlternativeName)
        ]
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}: {error}") from None

    names = tuple(name.lower() for extension in alt_names for name in extension.get_values_for_type(x509.DNSName))
    not_before = certificate.not_valid_before_utc.timestamp()
    not_after = certificate.not_valid_after_utc.timestamp()
    renew_at = not_after - (not_after - not_before) * LEFT_MIN
    return SniCertificate(not_after, renew_at, names, context)
