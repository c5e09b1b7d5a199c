"""Admin operations that show, check and reload the configuration."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Protocol

from relay.admin.dispatcher import AdminDispatcher, Caller
from relay.admin.schema import node as schema
from relay.admin.schema.node import CheckConfig, ConfigChanges, ConfigShown, ReloadConfig, SettingShown, ShowConfig
from relay.config.auth import Jwt
from relay.config.types import Sent
from relay.errors import BadBody, ConfigError, Conflict, Unsupported

Changes = tuple[list[str], list[str]]
"""Two lists of changed settings: those that take effect immediately, and those that need a restart."""


class ConfigFile(Protocol):
    """The node's configuration file. ``path`` is None if the node was started without one."""

    path: str | None

    def changes(self, sent: Sent | None = None) -> Changes:
        """Return the settings that a reload would change.

        ``sent`` is a configuration that the caller submitted. If it is given, it is checked instead of the file. If the
        configuration is invalid, raise a ``ConfigError`` that lists every problem.
        """

    def reload(self) -> Changes:
        """Apply the file's current contents. If they are invalid, raise ``ConfigError`` and change nothing."""


class ConfigOperations:
    """Handles ``node.config``, ``node.check`` and ``node.reload``.

    Args:
        settings: Returns the active settings.
        issuers: Returns the entries of ``auth.jwt``.
    """

    def __init__(
        self,
        dispatcher: AdminDispatcher,
        settings: Callable[[], Iterable[SettingShown]],
        file: ConfigFile | None,
        issuers: Callable[[], Iterable[Jwt]] = tuple,
    ) -> None:
        self._issuers = issuers
        self._settings = settings
        self._file = file
        dispatcher.register(schema.CONFIG, self._show)
        dispatcher.register(schema.CHECK, self._check)
        dispatcher.register(schema.RELOAD, self._reload)

    def _show(self, request: ShowConfig, caller: Caller) -> ConfigShown:
        caller.require_node_wide()
        path = None if self._file is None else self._file.path
        issuers = tuple(issuer.name for issuer in self._issuers() if issuer.secret is not None)
        return ConfigShown(file=path or "", settings=tuple(self._settings()), issuers=issuers)

    def _check(self, request: CheckConfig, caller: Caller) -> ConfigChanges:
        if not request.text:
            return self._run_on_file(caller, lambda file: file.changes())
        submitted = Sent(request.text, request.format)
        return self._run_on_file(caller, lambda file: file.changes(submitted), is_submitted=True)

    def _reload(self, request: ReloadConfig, caller: Caller) -> ConfigChanges:
        return self._run_on_file(caller, lambda file: file.reload())

    def _run_on_file(
        self, caller: Caller, action: Callable[[ConfigFile], Changes], is_submitted: bool = False
    ) -> ConfigChanges:
        caller.require_node_wide()
        if self._file is None or (self._file.path is None and not is_submitted):
            raise Unsupported("this node was started without a configuration file: relay run --config=FILE")

        try:
            live, restart = action(self._file)
        except ConfigError as error:
            # A request with an invalid configuration still matches the API schema, so it is not a ``BadBody``.
            error_class = Conflict if is_submitted else BadBody
            raise error_class(str(error)) from None
        return ConfigChanges(live=tuple(live), restart=tuple(restart))
