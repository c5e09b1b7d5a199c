"""Loads the configuration from a key in etcd, Consul or Nacos (``registry.config_key``).

The key is read at start-up and then every ``registry.look_s`` seconds. Its value is copied to a file in the data
directory. That copy is merged with the node's own configuration file, whose settings take precedence. If the merged
configuration is invalid, the previous copy is restored.

A node that has fetched the key once can therefore start without the registry, and an invalid value in the key does not
keep the node from running.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Final

from twisted.logger import Logger

from relay.bridges.registries.base import KeyValueCatalog
from relay.bridges.registries.consul import Consul
from relay.bridges.registries.etcd import Etcd
from relay.bridges.registries.http_client import RegistryServers, blocking_sender
from relay.bridges.registries.nacos import Nacos
from relay.config import Config
from relay.config.loader.load import central_copy
from relay.config.registry import Registry
from relay.errors import ConfigError, Unavailable
from relay.node.checks.cluster import check_registry
from relay.util.atomic_write import PRIVATE_MODE, atomic_write
from relay.util.coroutines import run_eagerly

log = Logger()

KEY_VALUE_CATALOGS: Final[Mapping[str, type[Etcd | Consul | Nacos]]] = {"etcd": Etcd, "consul": Consul, "nacos": Nacos}


class RemoteConfig:
    """Keeps a local copy of the configuration key up to date.

    Args:
        apply: Reloads and applies the whole configuration, or raises ``ConfigError``.
    """

    def __init__(self, section: Registry, data: str, catalog: KeyValueCatalog, apply: Callable[[], object]) -> None:
        self._key = section.config_key
        self._copy = Path(central_copy(data, section.config_key))
        self._catalog = catalog
        self._apply = apply
        self._rejected_text: bytes | None = None

    @property
    def has_copy(self) -> bool:
        """Whether the key has been fetched before."""
        return self._copy.exists()

    async def poll(self) -> None:
        """Fetch the key and apply it, or log an error if it is invalid.

        Raise ``Unavailable`` if it cannot be fetched.
        """
        try:
            await self.refresh()
        except ConfigError as error:
            log.error("the node keeps its configuration, as the new one has an error: {error}", error=str(error))

    async def refresh(self) -> None:
        """Fetch the key and apply it if it has changed.

        Raises:
            Unavailable: If the key cannot be read or the copy cannot be written.
            ConfigError: If the value is invalid. This is raised once for each such value.
        """
        text = await self._catalog.read(self._key)
        if text is None:
            raise Unavailable(f"there is no key {self._key}")

        try:
            previous_text = self._copy.read_bytes() if self.has_copy else None
            if text in (previous_text, self._rejected_text):
                return
            self._write_copy(text)
            try:
                self._apply()
            except ConfigError as error:
                self._rejected_text = text
                self._write_copy(previous_text)
                raise ConfigError(str(error).replace(str(self._copy), self._key)) from None
            self._rejected_text = None
        except OSError as error:
            raise Unavailable(f"{error.filename or self._copy}: {error.strerror}") from None

    def _write_copy(self, text: bytes | None) -> None:
        if text is None:
            self._copy.unlink()
            return
        self._copy.parent.mkdir(parents=True, exist_ok=True, mode=0o700)
        atomic_write(self._copy, text, mode=PRIVATE_MODE)  # The configuration may contain secrets.


def fetch_at_start(section: Registry, data: str, apply: Callable[[], object]) -> str:
    """Fetch and apply the key at start-up, blocking until done.

    Returns:
        "" on success, or the reason why the node falls back to its local copy.

    Raises:
        ConfigError: If fetching fails and there is no local copy.
    """
    for problem in check_registry(Config(registry=section)):
        raise ConfigError(problem)

    catalog = KEY_VALUE_CATALOGS[section.kind](section, RegistryServers(section.addresses, blocking_sender(section)))
    remote_config = RemoteConfig(section, data, catalog, apply)
    reason = ""
    for _ in section.addresses:
        try:
            run_eagerly(remote_config.refresh())
        except Unavailable as error:
            reason = f"registry.config_key: {error}"
        except ConfigError as error:
            reason = str(error)
            break
        else:
            return ""

    if not remote_config.has_copy:
        raise ConfigError(reason)
    return reason
