"""Operations on the configuration: what is in force, what its file would change, and taking that."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import node as table
from relay.admin.schema.node import CheckConfig, ConfigChanges, ConfigShown, ReloadConfig, SettingShown, ShowConfig
from relay.config.types import Sent
from relay.errors import BadBody, ConfigError, Conflict, Unsupported

Changes = tuple[list[str], list[str]]
"""Settings that a running node takes over, and those for which it has to be started again."""


class ConfigFile(Protocol):
    """The file that the node was started with; ``path`` None: there is none."""

    path: str | None

    def changes(self, sent: Sent | None = None) -> Changes:
        """What it would change, or ``sent`` in its place. Raises ``ConfigError`` with all mistakes."""

    def reload(self) -> Changes:
        """Use it as it is now. Raises ``ConfigError``; then nothing has changed."""


class ConfigOperations:
    """Takes ``node.config``, ``node.check`` and ``node.reload``. ``settings`` gives what is in force."""

    def __init__(
        self, desk: AdminDispatcher, settings: Callable[[], Iterable[SettingShown]], file: ConfigFile | None
    ) -> None:
        self._settings = settings
        self._file = file
        desk.take(table.CONFIG, self._show)
        desk.take(table.CHECK, self._check)
        desk.take(table.RELOAD, self._reload)

    def _show(self, wanted: ShowConfig, caller: Caller) -> ConfigShown:
        caller.check_of_node()
        path = None if self._file is None else self._file.path
        return ConfigShown(file=path or "", settings=tuple(self._settings()))

    def _check(self, wanted: CheckConfig, caller: Caller) -> ConfigChanges:
        if not wanted.text:
            return self._ask(caller, lambda file: file.changes())
        return self._ask(caller, lambda file: file.changes(Sent(wanted.text, wanted.format)), sent=True)

    def _reload(self, wanted: ReloadConfig, caller: Caller) -> ConfigChanges:
        return self._ask(caller, lambda file: file.reload())

    def _ask(self, caller: Caller, what: Callable[[ConfigFile], Changes], sent: bool = False) -> ConfigChanges:
        caller.check_of_node()
        if self._file is None or (self._file.path is None and not sent):
            raise Unsupported("this node was started without a configuration file: relay run --config=FILE")
        try:
            live, restart = what(self._file)
        except ConfigError as error:
            # A text with a mistake is a good request: no schema can say what a configuration is.
            raise (Conflict if sent else BadBody)(str(error)) from None
        return ConfigChanges(live=tuple(live), restart=tuple(restart))
