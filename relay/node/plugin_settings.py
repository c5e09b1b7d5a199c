"""Gives the plugins their settings, and tells them when a reload has changed those."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from twisted.internet.defer import Deferred
from twisted.logger import Logger

from relay.app.settings import PluginSettings, change_listeners
from relay.config import Config
from relay.hosting.entry import Entry
from relay.hosting.error_log import ErrorKind
from relay.hosting.host import Host
from relay.hosting.invocation import discard_reported
from relay.node.application_secrets import SecretMasker
from relay.node.checks.plugin_settings import convert_settings, declaration_of

log = Logger()


class SettingsDistributor:
    """Keeps the ``PluginSettings`` attribute of each plugin in step with the node's configuration.

    Raises:
        ConfigError: The settings in ``config`` are invalid.
    """

    def __init__(
        self,
        plugins: Sequence[Any],
        config: Config,
        host: Host,
        secrets: SecretMasker | None = None,
    ) -> None:
        self._secrets = secrets or SecretMasker()
        self._plugins = plugins
        self._entries = config.plugin_settings
        self._holders: dict[str, _SettingsHolder] = {}
        settings = convert_settings(config, plugins)
        self._secrets.learn(config, settings.values())
        for plugin in plugins:
            declared = declaration_of(plugin)
            if declared is not None:
                self._holders[plugin.name] = _SettingsHolder(plugin, *declared, settings[plugin.name], host)

    def check(self, config: Config) -> None:
        """Raise ``ConfigError`` if the settings in ``config`` are invalid."""
        convert_settings(config, self._plugins)

    def apply(self, config: Config) -> None:
        """Replace the settings that have changed in ``config``, which has passed ``check``."""
        settings = convert_settings(config, self._plugins)
        self._secrets.learn(config, settings.values())
        previous_entries = self._entries
        self._entries = config.plugin_settings
        for name, holder in self._holders.items():
            if self._entries.get(name, {}) != previous_entries.get(name, {}):
                holder.replace(settings[name])

    def start(self) -> None:
        """Begin to report changes, including those made while the plugins were starting."""
        for holder in self._holders.values():
            holder.start()

    def stop(self) -> None:
        """Stop reporting changes, and cancel the reports in progress."""
        for holder in self._holders.values():
            holder.stop()


class _SettingsHolder:
    """Holds one plugin's settings, and calls its ``changed`` methods, one at a time."""

    def __init__(
        self,
        plugin: Any,
        attribute: str,
        declaration: PluginSettings[Any],
        settings: Any,
        host: Host,
    ) -> None:
        self._plugin = plugin
        self._attribute = attribute
        self._entry = Entry(
            host,
            plugin.name,
            ErrorKind.HOOK,
            f"{attribute}.changed",
            loop=host.loop_of(plugin),
            failure_text=f"the plugin {plugin.name} failed to apply its new settings",
            log=log,
        )
        self._reported = self._current = vars(plugin)[attribute] = settings
        self._listeners = change_listeners(plugin, declaration)
        self._is_started = False
        self._is_stopped = False
        self._is_reporting = False
        self._report: Deferred[None] | None = None

    def replace(self, settings: Any) -> None:
        self._current = vars(self._plugin)[self._attribute] = settings
        self._start_report()

    def start(self) -> None:
        self._is_started = True
        self._start_report()

    def stop(self) -> None:
        self._is_stopped = True
        if self._report is not None:
            self._report.cancel()

    def _start_report(self) -> None:
        if self._is_started and not self._is_reporting:
            self._report = Deferred.fromCoroutine(self._report_changes())

    async def _report_changes(self) -> None:
        """Call the listeners until they know the current settings. Reloads during a call are reported as one."""
        self._is_reporting = True
        while self._reported is not self._current:
            previous = self._reported
            self._reported = self._current
            for listener in self._listeners:
                if not self._is_stopped:
                    await self._entry.start(listener, previous).addErrback(discard_reported)
        self._is_reporting = False
