"""Settings for the sources that ``$config`` mirrors: the ``config_sources`` section."""

from typing import Annotated

from msgspec import Meta

from relay.config._markers import INPUT_PATH, NOT_PRIVATE
from relay.config.types import Name, Section


class ConfigSource(Section, frozen=True, kw_only=True):
    """A directory, or a prefix in etcd or Consul, whose documents appear in `$config`. Set either `directory` or
    `registry_prefix`. See `docs/guides/key-value.md`."""

    prefix: Annotated[
        str,
        Meta(
            pattern=r"^[A-Za-z0-9_-]+(\.[A-Za-z0-9_-]+)*\Z",
            max_length=64,
            description="start of the entries' names: with `shop`, `prices.yaml` becomes `shop.prices`",
        ),
    ]
    realm: Annotated[Name, Meta(description="realm of the entries")] = "default"
    directory: Annotated[str, Meta(description="directory that holds the documents"), INPUT_PATH, NOT_PRIVATE] = ""
    registry_prefix: Annotated[
        str, Meta(description="prefix of the documents' keys in the etcd or Consul of `registry`, such as `/config`")
    ] = ""
    writable: Annotated[bool, Meta(description="write the changes that clients make back to the source")] = False
    allow_empty: Annotated[
        bool, Meta(description="delete the entries if the source becomes empty; off: keep them, and report a problem")
    ] = False

    def covers(self, realm: str, name: str) -> bool:
        """Return whether the entry ``name`` of ``realm`` is under this source's prefix."""
        return realm == self.realm and name.startswith(f"{self.prefix}.")
