"""The configuration from a key of etcd or Consul (``registry.config_key``).

::

    key ── at the start, and every ``look_s`` ─▶ a copy in the data directory ─▶ read under the node's file, as any file
                                                   └─ the node refuses it ─▶ the copy before is put back

So a node starts without the registry once it has had the key, and a text with a mistake stops no node.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from twisted.logger import Logger

from relay.bridges.registries.base import KeyValueCatalog
from relay.bridges.registries.consul import Consul
from relay.bridges.registries.etcd import Etcd
from relay.bridges.registries.http_client import RegistryServers, blocking
from relay.config import Config
from relay.config.loader.load import central_copy
from relay.config.registry import Registry
from relay.errors import ConfigError, Unavailable
from relay.node.checks.cluster import check_registry
from relay.util.atomic_write import PRIVATE_MODE, atomic_write
from relay.util.coroutines import run

log = Logger(namespace="relay.registry")

WITH_KEYS: Final[Mapping[str, type[Etcd] | type[Consul]]] = {"etcd": Etcd, "consul": Consul}


class RemoteConfig:
    """``apply`` reads the whole configuration and uses it; it raises ``ConfigError`` when it does not."""

    def __init__(self, section: Registry, data: str, keys: KeyValueCatalog, apply: Callable[[], object]) -> None:
        self._key = section.config_key
        self._copy = Path(central_copy(data, section.config_key))
        self._keys = keys
        self._apply = apply
        self._refused: bytes | None = None

    @property
    def has_copy(self) -> bool:
        """Whether the node has had the key before."""
        return self._copy.exists()

    async def follow(self) -> None:
        """One look, for a node that runs. Raises ``Unavailable``."""
        try:
            await self.take()
        except ConfigError as error:
            log.error("the node keeps its configuration, as the new one has an error: {error}", error=str(error))

    async def take(self) -> None:
        """Use the key, if it has changed. Raises ``Unavailable``, and ``ConfigError`` once for each text."""
        text = await self._keys.read(self._key)
        if text is None:
            raise Unavailable(f"there is no key {self._key}")
        try:
            before = self._copy.read_bytes() if self.has_copy else None
            if text in (before, self._refused):
                return
            self._write(text)
            try:
                self._apply()
            except ConfigError as error:
                self._refused = text
                self._write(before)
                raise ConfigError(str(error).replace(str(self._copy), self._key)) from None
            self._refused = None
        except OSError as error:
            raise Unavailable(f"{error.filename or self._copy}: {error.strerror}") from None

    def _write(self, text: bytes | None) -> None:
        if text is None:
            self._copy.unlink()
            return
        self._copy.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        atomic_write(self._copy, text, mode=PRIVATE_MODE)  # The configuration may contain secrets.


def fetch_at_start(section: Registry, data: str, apply: Callable[[], object]) -> str:
    """Blocks. Why the node begins with the copy that it had, or ''. Raises ``ConfigError`` when it has none."""
    for mistake in check_registry(Config(registry=section)):
        raise ConfigError(mistake)
    keys = WITH_KEYS[section.kind](section, RegistryServers(section.addresses, blocking(section)), None)
    centre, why = RemoteConfig(section, data, keys, apply), ""
    for _ in section.addresses:
        try:
            run(centre.take())
        except Unavailable as error:
            why = f"registry.config_key: {error}"
        except ConfigError as error:
            why = str(error)
            break
        else:
            return ""
    if not centre.has_copy:
        raise ConfigError(why)
    return why
