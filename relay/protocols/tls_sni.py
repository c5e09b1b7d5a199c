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

log = Logger(namespace="relay.protocols.tls_names")

LEFT_MIN: Final = 1 / 3
"""A certificate is due for renewal when less than this fraction of its lifetime remains."""


class SniCertificate(NamedTuple):
    """A loaded certificate. It expires at the Unix time ``ends``, and is due for renewal at ``due``."""

    ends: float
    due: float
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
        for pair in _pairs(options):
            stamp = pair, self._stamp(pair)
            before, certified = self._files.get(pair.certificate, (None, None))
            if stamp != before:
                try:
                    certified = _certified(pair.certificate, self._load(pair))
                except ConfigError as error:
                    log.error("a certificate of tls.directory cannot be used: {error}", error=str(error))
            files[pair.certificate] = stamp, certified
        self._files = files
        usable = sorted((each for _, each in files.values() if each is not None), key=lambda each: each.ends)
        self._names = {name: each for each in usable for name in each.names}

    def find(self, name: str) -> SniCertificate | None:
        """Return the certificate for ``name``, if any.

        ``*.example.com`` matches ``a.example.com`` but not ``a.b.example.com``.
        """
        name = name.lower().rstrip(".")
        return self._names.get(name) or self._names.get("*." + name.partition(".")[2])

    def covers(self, name: str, now: float) -> bool:
        """Return whether ``name`` has a certificate that is not due for renewal at Unix time ``now``."""
        found = self.find(name)
        return found is not None and now < found.due

    def choose(self, connection: Any) -> None:
        """Switch the connection to the requested name's certificate. This is OpenSSL's server name callback."""
        found = self.find((connection.get_servername() or b"").decode("latin-1"))
        if found is not None:
            connection.set_context(found.context)


def _pairs(options: config.Tls) -> Iterator[config.Tls]:
    if not options.directory:
        return
    yield options
    directory = Path(options.directory)
    for file in sorted(directory.glob("*.crt")):
        if file.with_suffix(".key").exists():
            yield replace(options, certificate=str(file), key=str(file.with_suffix(".key")))
    for file in sorted(directory.glob("*/fullchain.pem")):
        yield replace(options, certificate=str(file), key=str(file.with_name("privkey.pem")))


def _certified(file: str, context: object) -> SniCertificate:
    try:
        certificate = x509.load_pem_x509_certificate(Path(file).read_bytes())
        others = [each.value for each in certificate.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}: {error}") from None
    names = tuple(name.lower() for each in others for name in each.get_values_for_type(x509.DNSName))
    not_before, ends = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    return SniCertificate(ends, ends - (ends - not_before) * LEFT_MIN, names, context)
