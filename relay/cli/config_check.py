"""Implements ``relay config check``.

It validates the file, looks for conflicting settings, and checks the resources that the settings refer to.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Iterable, Mapping
from contextlib import redirect_stdout, suppress
from functools import partial
from typing import Any

from msgspec.structs import replace

from relay.config import Config
from relay.config.loader.error_messages import is_caused_by_placeholder
from relay.config.loader.file_notes import file_notes
from relay.config.loader.load import review
from relay.config.loader.parsers import FILE_BYTES_MAX
from relay.config.loader.schema import Path
from relay.config.types import Sent
from relay.core.rooms.room_types import RoomTypes
from relay.errors import ConfigError
from relay.node.checks.common import MissingResource
from relay.node.checks.components import is_classname
from relay.node.checks.config import problems, problems_with_plugins
from relay.node.checks.config_sources import code_overlaps
from relay.node.checks.costly_models import costly_model_warnings
from relay.node.checks.declarations import declaration_warnings
from relay.node.checks.hook_names import check_hook_names, check_room_method_names
from relay.node.checks.plugin_settings import located_settings_problems
from relay.node.checks.preflight import IN_USE, check_ports, unwritable_directories
from relay.node.checks.read_hooks import read_hook_warnings
from relay.node.checks.rooms import check_checkpoints
from relay.node.checks.singletons import singleton_problems
from relay.node.checks.warnings import notes
from relay.node.offline_handlers import handler_objects, methods_of
from relay.node.plugins import add_config_directory_to_path, import_attribute, load_plugins
from relay.node.process.directories import visit_working_directory
from relay.node.reloading import reject_file_without_settings
from relay.wire.typed.unenforced import refuse_gaps


def examine(
    file: str,
    environ: Mapping[str, str],
    connect: bool = False,
    requires_rooms: bool = False,
    checks_models: bool = False,
    for_reload: bool = False,
    embedded_plugins: Iterable[str] = (),
) -> tuple[list[str], list[str]]:
    """Return the configuration's errors and notes.

    Notes are warnings. They are collected only if the file itself has no errors, and only then does ``connect`` try
    the servers that it names. A room's module that cannot be imported is only a note, since the game may be installed
    on the nodes alone. ``requires_rooms`` makes it an error, unless the running node may be the cause.
    ``checks_models`` allows calling the plugins' ``routes``.
    ``for_reload`` means that a node is running with this file, so it holds the ports and would refuse an empty file.
    ``embedded_plugins`` names the plugins that only an embedding program has, whose settings are therefore skipped.
    """
    try:
        if for_reload:
            from relay.cli.production.deploy_script import refuse_outdated_scripts  # It imports this module.

            refuse_outdated_scripts(file)
        config, errors, bad_paths, source = review(file, environ)
        if for_reload and not errors:
            reject_file_without_settings(file)
    except ConfigError as error:
        return str(error).splitlines(), []

    check_errors = problems(config)
    earlier_modules = set(sys.modules)
    plugins, plugin_errors, class_errors, missing_rooms = _import_application(config, os.path.abspath(file))
    if requires_rooms:
        class_errors += [str(error) for error in missing_rooms if not _may_be_in_use(error)]
    check_errors = [*check_errors, *plugin_errors, *singleton_problems(config, plugins), *class_errors]
    check_errors += code_overlaps(config)
    if not plugin_errors and not embedded_plugins:  # Otherwise some of the node's plugins are unknown.
        check_errors += problems_with_plugins(config, plugins)
    check_errors = _without_side_effects(check_errors, bad_paths)
    if not plugin_errors and not any(path[:1] == ("handlers",) for path in bad_paths):
        embedded_paths = [("plugin_settings", name) for name in embedded_plugins]
        errors += located_settings_problems(config, plugins, [*bad_paths, *embedded_paths], source)
    directory_warnings = []
    for message, is_fatal in unwritable_directories(config):
        if is_fatal:
            check_errors.append(message)
        else:
            directory_warnings.append(message)
    errors += [f"{file}: {message}" for message in check_errors]
    if errors:
        return errors, []

    warnings = list(file_notes(file))
    warnings += [f"{error}; a node would not start here" for error in missing_rooms]
    warnings += [message for message, _ in notes(config)]
    warnings += declaration_warnings(plugins, sys.modules.keys() - earlier_modules)
    warnings += [text for plugin in plugins for text in check_hook_names(plugin)]
    warnings += read_hook_warnings(config, plugins)
    if checks_models:
        try:
            warnings += _annotation_warnings(config, plugins)
        except ConfigError as error:
            return [f"{file}: {message}" for message in str(error).splitlines()], []
    warnings += directory_warnings
    if not for_reload:
        hint = " (that program may be this site's own node, in which case you can ignore this)"
        warnings += [message + hint if IN_USE in message else message for message in check_ports(config)]
    if not connect:
        return [], warnings

    from relay.node.checks.connections import check_connections
    from relay.util.blocking import run_with_reactor

    findings = run_with_reactor(partial(check_connections, config))
    return [f"{file}: {message}" for message in findings.errors], warnings + findings.warnings


def find_conflicts(file: str | None, environ: Mapping[str, str]) -> list[str]:
    """Return an error message for each conflict between the settings.

    Unlike ``examine``, this does not check plugins, directories or ports, and it ignores secrets that are not
    available.
    """
    config, _, bad_paths, _ = review(file, environ)
    return _without_side_effects(list(problems(config)), bad_paths)


def find_import_conflicts(text: str) -> list[str]:
    """Return the reasons why no node would accept the imported configuration ``text``.

    The import need not run on the node's machine, so secrets, files and packages may be missing.
    """
    size = len(text.encode())
    if size > FILE_BYTES_MAX:
        return [f"it has {size} bytes, and a node reads at most {FILE_BYTES_MAX}; import fewer users at a time"]
    config, _, bad_paths, _ = review(None, {}, Sent(text, "yaml"))
    errors = _without_side_effects(problems(config), bad_paths)
    return [error for error in errors if not isinstance(error, MissingResource)]


def _may_be_in_use(failed_import: ConfigError) -> bool:
    """Return whether a module may have failed only because the running node holds its port, file or lock."""
    cause = failed_import.__cause__
    if isinstance(cause, ImportError):
        return False
    if cause is not None and not isinstance(cause, OSError):
        cause = cause.__cause__ or cause.__context__  # Libraries such as Twisted wrap the system's error.
    return isinstance(cause, OSError) and not isinstance(cause, FileNotFoundError)


def _without_side_effects(errors: list[str], bad_paths: list[Path]) -> list[str]:
    """Drop the errors that are only consequences of an invalid setting that was replaced by its default."""
    return [error for error in errors if not any(is_caused_by_placeholder(error, path) for path in bad_paths)]


def _annotation_warnings(config: Config, plugins: list[Any]) -> list[str]:
    """Return the warnings about annotations that the node would log. Raises ``ConfigError`` if it would not start."""
    warnings = []
    gaps: set[str] = set()
    types: list[tuple[str, Any]] = []
    with visit_working_directory(config), redirect_stdout(sys.stderr):
        for plugin in plugins:
            try:
                instances = handler_objects(plugin, config)
            except ConfigError as error:  # Its ``routes`` may need something that only the node has.
                warnings.append(f"the models of the plugin {plugin.name} were not checked: {error}")
                continue
            for method in methods_of(instances):
                types += ((method.where, each.annotation) for each in method.arguments.parameters)
                gaps.update(method.annotation_gaps())
        for reference in config.rooms.classes:
            with suppress(ConfigError):  # A missing module or an invalid class has already been reported.
                room_class = import_attribute(reference, "rooms.classes")
                room_types = RoomTypes([room_class])
                types += room_types.parameter_types()
                warnings += check_room_method_names(room_class)
    refuse_gaps(sorted(gaps))
    return warnings + costly_model_warnings(config.handlers, types)


def _import_application(config: Config, file: str) -> tuple[list[Any], list[str], list[str], list[ConfigError]]:
    """Import the application in its working directory.

    Return the plugins, their errors, the errors of other classes, and the failures to import the modules of rooms.
    """
    components = [
        replace(each, directory=each.directory and os.path.abspath(each.directory)) for each in config.components
    ]
    try:
        with visit_working_directory(config):
            plugins, plugin_errors = _import_plugins(config, file)
            component_errors = _import_components(replace(config, components=tuple(components)))
            with redirect_stdout(sys.stderr):  # A library's greeting, such as pygame's, must not spoil ``--json``.
                room_errors, missing_rooms = _import_rooms(config)
            return plugins, plugin_errors, [*component_errors, *room_errors], missing_rooms
    except ConfigError as error:
        return [], [str(error)], [], []


def _import_components(config: Config) -> list[str]:
    """Import the components, and return the errors. Call this after ``_import_plugins``, which sets the path."""
    if not config.components:
        return []
    from relay.node.in_process.component_session import import_component  # Lazy: it imports Autobahn.

    errors = []
    for index, component in enumerate(config.components):
        try:
            if is_classname(component.classname):  # Otherwise it has been reported already.
                import_component(component, f"components[{index}].classname")
        except ConfigError as error:
            errors.append(str(error))
    return errors


def _import_rooms(config: Config) -> tuple[list[str], list[ConfigError]]:
    """Build the room types, and return their errors and the failed imports. Call this after ``_import_plugins``."""
    valid_classes: list[object] = []
    errors = []
    failed_imports = []
    for reference in config.rooms.classes:
        try:
            room_class = import_attribute(reference, "rooms.classes")
        except ConfigError as error:
            if error.__cause__ is None:  # The reference itself is wrong.
                errors.append(str(error))
            else:
                failed_imports.append(error)
            continue

        try:
            RoomTypes([*valid_classes, room_class])  # It may have the pattern of an earlier one.
            check_checkpoints(config, RoomTypes([room_class]))
            check_room_method_names(room_class)
        except ConfigError as error:
            errors.append(str(error))
        else:
            valid_classes.append(room_class)
    return errors, failed_imports


def _import_plugins(config: Config, file: str) -> tuple[list[Any], list[str]]:
    """Import the plugins, and return them and the errors. If there are errors, no plugins are returned.

    Each plugin is first imported on its own, so that an error in one cannot hide an error in another.
    """
    add_config_directory_to_path(file)
    handlers = config.handlers
    errors = []
    for plugin in handlers.plugins:
        try:
            load_plugins(replace(handlers, plugins=(plugin,), discover=False))
        except ConfigError as error:
            errors.append(str(error))

    if errors:
        return [], errors
    try:
        return load_plugins(handlers), []
    except ConfigError as error:
        return [], [str(error)]
