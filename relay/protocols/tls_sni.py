"""Certificates for many names on one listener, chosen by the name that a client asks for (SNI, RFC 6066 section 3).

``tls.directory`` has ``NAME.crt`` with ``NAME.key``, or ``NAME/fullchain.pem`` with ``NAME/privkey.pem`` as certbot
leaves them. What a certificate is for is read from the certificate; of two for one name, that which ends later counts.
A pair that cannot be used is logged and costs the others nothing; if it could be used before, it stays as it was.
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
"""Of a certificate's lifetime; with less it is time for another one."""


class SniCertificate(NamedTuple):
    """One certificate. ``ends``, ``due``: Unix times of its end, and from which it should be renewed."""

    ends: float
    due: float
    names: tuple[str, ...]
    context: Any


class SniCertificates:
    """``load`` makes a context of files; ``stamp`` tells whether they have changed."""

    def __init__(self, load: Callable[[config.Tls], Any], stamp: Callable[[config.Tls], object]) -> None:
        self._load = load
        self._stamp = stamp
        self._files: dict[str, tuple[object, SniCertificate | None]] = {}
        self._names: dict[str, SniCertificate] = {}

    def look(self, options: config.Tls) -> None:
        """Read what has changed."""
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
        """That for ``name``; a wildcard stands for one word."""
        name = name.lower().rstrip(".")
        return self._names.get(name) or self._names.get("*." + name.partition(".")[2])

    def covers(self, name: str, now: float) -> bool:
        """Whether ``name`` has a certificate that need not be renewed at the Unix time ``now``."""
        found = self.find(name)
        return found is not None and now < found.due

    def choose(self, connection: Any) -> None:
        """For OpenSSL, when the client has said a name."""
        found = self.find((connection.get_servername() or b"").decode("latin-1"))
        if found is not None:
            connection.set_context(found.context)


def _pairs(options: config.Tls) -> Iterator[config.Tls]:
    if not options.directory:
        return
    yield options
    folder = Path(options.directory)
    for file in sorted(folder.glob("*.crt")):
        if file.with_suffix(".key").exists():
            yield replace(options, certificate=str(file), key=str(file.with_suffix(".key")))
    for file in sorted(folder.glob("*/fullchain.pem")):
        yield replace(options, certificate=str(file), key=str(file.with_name("privkey.pem")))


def _certified(file: str, context: object) -> SniCertificate:
    try:
        certificate = x509.load_pem_x509_certificate(Path(file).read_bytes())
        others = [each.value for each in certificate.extensions if isinstance(each.value, x509.SubjectAlternativeName)]
    except (OSError, ValueError) as error:
        raise ConfigError(f"{file}: {error}") from None
    names = tuple(name.lower() for each in others for name in each.get_values_for_type(x509.DNSName))
    begins, ends = certificate.not_valid_before_utc.timestamp(), certificate.not_valid_after_utc.timestamp()
    return SniCertificate(ends, ends - (ends - begins) * LEFT_MIN, names, context)
