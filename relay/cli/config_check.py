"""Implements ``relay config check``.

It validates the file, looks for conflicting settings, and checks the resources that the settings refer to.
"""

from __future__ import annotations

from collections.abc import Mapping

from msgspec.structs import replace

from relay.config import Config
from relay.config.loader.error_messages import follows
from relay.config.loader.file_notes import file_notes
from relay.config.loader.load import review
from relay.errors import ConfigError
from relay.node.checks.config import problems
from relay.node.checks.preflight import ports, unwritable_directories
from relay.node.checks.warnings import notes
from relay.node.plugins import add_config_directory_to_path, load_plugins


def examine(file: str, environ: Mapping[str, str]) -> tuple[list[str], list[str]]:
    """Return the configuration's errors and notes.

    Notes are warnings. They are collected only if there are no errors.
    """
    try:
        config, found, bad_paths, _ = review(file, environ)
    except ConfigError as error:
        return str(error).splitlines(), []
    # Skip errors that are only consequences of an invalid setting that was replaced by its default.
    more = [
        each
        for each in (*problems(config), *_plugins(config, file))
        if not any(follows(each, bad_path) for bad_path in bad_paths)
    ]
    remarks: list[str] = []
    for message, always in unwritable_directories(config):
        (more if always else remarks).append(message)
    found += [f"{file}: {each}" for each in more]
    if found:
        return found, []
    return found, [*file_notes(file), *(message for message, _ in notes(config)), *remarks, *ports(config)]


def conflicts(file: str | None, environ: Mapping[str, str]) -> list[str]:
    """Return an error message for each conflict between the settings.

    Unlike ``examine``, this does not check plugins, directories or ports, and it ignores secrets that are not
    available.
    """
    config, _, bad_paths, _ = review(file, environ)
    return [each for each in problems(config) if not any(follows(each, bad_path) for bad_path in bad_paths)]


def _plugins(config: Config, file: str) -> list[str]:
    """Import the plugins and return the errors.

    Each plugin is first imported on its own, so that an error in one cannot hide an error in another.
    """
    add_config_directory_to_path(file)
    handlers = config.handlers
    result = []
    for plugin in handlers.plugins:
        try:
            load_plugins(replace(handlers, plugins=(plugin,), discover=False))
        except ConfigError as error:
            result.append(str(error))
    try:
        if not result:
            load_plugins(handlers)
    except ConfigError as error:
        result.append(str(error))
    return result
