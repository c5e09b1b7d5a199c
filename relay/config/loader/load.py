"""Loads the configuration: reads the file, applies ``RELAY_*`` variables, validates, and resolves secrets.

    load(path, environ)     returns the Config, or raises for the first error
    review(path, environ)   continues after errors, and reports all of them
    differences(old, new)   lists the changes that take effect at once, and those that need a restart

An empty file, or no file, gives the defaults. The checks that involve more than one setting are in
``relay.node.checks.config``.
"""

from __future__ import annotations

import copy
import os.path
import re
import shlex
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final, NamedTuple

import msgspec
import msgspec.inspect as inspect
import yaml

from relay.config import Config, Listener
from relay.config._markers import DIALED, has_marker
from relay.config.auth import NOTHING
from relay.config.loader import plugin_values, redaction, schema
from relay.config.loader._reload import plan_reload, restart_settings
from relay.config.loader._secret_text import SecretText as SecretText
from relay.config.loader._urls import expand_urls
from relay.config.loader.coercion import coerce_to_type
from relay.config.loader.env import override, variable_at, variables_for
from relay.config.loader.error_messages import explain, insert_placeholder, not_one_of
from relay.config.loader.fabrica_env import with_fabrica_variables
from relay.config.loader.own_paths import files_to_read, record_private_paths
from relay.config.loader.parsers import Tree, describe_yaml_error, read_file, read_sent, read_text
from relay.config.loader.paths import expand_all_paths
from relay.config.loader.paths import resolve_file_path as expand_path
from relay.config.loader.protocol_plugins import register_protocols
from relay.config.loader.retired import remove_retired
from relay.config.loader.schema import Path, dotted
from relay.config.loader.source_overlap import source_overlaps
from relay.config.loader.yaml_versions import describe_ambiguities, load_yaml
from relay.config.registry import Registry
from relay.config.types import SecretRef, Sent
from relay.dialects.registry import protocols
from relay.errors import BadBody, ConfigError
from relay.util.redaction import MASK, redact_url

SECRET_BYTES_MAX: Final = 64 * 1024
ERRORS_MAX: Final = 100
"""Maximum number of errors to report for one file."""
SENT: Final = "configuration"
"""The name that error messages use for a configuration that did not come from a file."""

_PLACEHOLDER: Final = re.compile(r"\$\{([A-Za-z_]\w*)[^}]*\}|\A\$[A-Z_][A-Z0-9_]*\Z")
"""Matches ``${NAME}`` or ``$NAME``, an environment variable reference written where a secret belongs.

relay does not expand such a reference, and reports it as an error. If the text were used literally, anyone who can read
the file would know the secret.
"""


class _Layer(NamedTuple):
    """Settings that have not been validated, and a function that says where the value at a path was set."""

    tree: Tree
    source: Callable[[Path], str]


def load(path: str | None, environ: Mapping[str, str]) -> Config:
    """Load the configuration and resolve its secrets. Raises ``ConfigError`` for the first error."""
    return _resolve(read(path, environ), path, environ)


def load_settings(settings: Mapping[str, Tree], environ: Mapping[str, str]) -> Config:
    """Load a configuration from data with a file's structure. Variables supply secrets, but override nothing."""
    try:
        tree = msgspec.json.decode(msgspec.json.encode(dict(settings), enc_hook=os.fspath))
    except TypeError as error:
        raise ConfigError(f"settings: use only dictionaries, lists, text, numbers and Booleans: {error}") from None
    tree = coerce_to_type(_without_empty_sections(tree, schema.root()))
    return _resolve(_validate(tree, lambda path: "settings"), None, environ)


def _resolve(config: Config, path: str | None, environ: Mapping[str, str]) -> Config:
    """Expand the paths and resolve the secrets of the configuration that was read from ``path``."""
    try:
        config = expand_all_paths(config, environ, os.path.dirname(path or ""))
        for _, message in source_overlaps(config, path):
            raise ConfigError(message)
        record_private_paths(files_to_read(config, path))
        return follow_secrets(config, environ)
    except ConfigError as error:
        raise ConfigError(f"{path or 'the environment'}: {error}") from None


def read(path: str | None, environ: Mapping[str, str]) -> Config:
    """Load the configuration without resolving references to secrets. Raises ``ConfigError``."""
    tree, source = _read_merged(path, environ)
    return with_fabrica_variables(_validate(tree, source), environ)


def read_settings(path: str) -> Tree:
    """Return only the settings that a valid file has, each in its standard form. Raises ``ConfigError``."""
    tree, source = _with_variables(_read_local(path), {})
    _validate(copy.deepcopy(tree), source)
    return tree


def validate_settings(settings: Tree, source: str) -> Config:
    """Convert ``settings`` without changing them or resolving their secrets. Raises ``ConfigError``."""
    return _validate(copy.deepcopy(settings), lambda path: source)


def written_settings(path: str | None, environ: Mapping[str, str]) -> Tree:
    """Return the settings that a configuration gives, without any defaults."""
    return _read_merged(path, environ).tree


def effective_value(settings: Tree, environ: Mapping[str, str], setting_path: Path) -> Tree:
    """Return one setting's value, from its variable, ``settings`` or the defaults, without validating anything."""
    variables = variables_for(environ, setting_path)
    tree = _with_variables(_Layer(settings, dotted), variables).tree
    value = value_at(tree, setting_path)
    return schema.default_at(setting_path) if value is None else value


def _validate(tree: Tree, source: Callable[[Path], str]) -> Config:
    """Convert a whole configuration. Raises ``ConfigError`` for the first error."""
    for setting_path, message in remove_retired(tree):
        raise ConfigError(f"{source(setting_path)}: {message}")
    _keep_queue_limits_strict(tree)
    try:
        config = msgspec.convert(tree, Config)
    except msgspec.ValidationError as error:
        raise ConfigError(explain(error, tree, source)) from None
    except RecursionError:
        raise ConfigError(f"{source(())}: nested too deeply") from None
    for problem in _unknown_protocols(config, source):
        raise ConfigError(problem)
    return config


def read_listener(name: str, settings: object, environ: Mapping[str, str], folder: str = "") -> Listener:
    """Parse one listener's settings, given as a dictionary or YAML text, and resolve its secrets.

    Args:
        folder: An additional directory in which to look for the files that the settings name.

    Raises:
        BadBody: The settings are malformed.
        ConfigError: A protocol is unknown, or a path or secret cannot be resolved.
    """
    config = read_part(settings, "settings", "{address: tcp:9000, protocols: [relay]}", "listeners", name)
    for problem in _unknown_protocols(config, lambda path: "settings"):
        raise ConfigError(problem)
    return follow_secrets(expand_all_paths(config, environ, folder), environ).listeners[0]


def read_part(part: object, called: str, example: str, section: str, name: str | None = None) -> Config:
    """Return a ``Config`` in which only ``section`` is set. Raises ``BadBody`` if ``part`` is invalid.

    Args:
        part: The section's value, as a dictionary or YAML text.
        called: The name for ``part`` in error messages.
        example: A valid value to show in error messages.
        name: If given, the section is a list and ``part`` is its only entry, with this name.
    """
    if isinstance(part, str):
        text = part
        shape = schema.at((section,) if name is None else (section, 0))
        assert shape is not None
        try:
            document = load_yaml(text, shape)
        except yaml.MarkedYAMLError as error:
            mark = error.problem_mark
            position = "" if mark is None else f" (line {mark.line + 1}, column {mark.column + 1})"
            raise BadBody(f"{called}: {describe_yaml_error(error, text)}{position}") from None
        except (yaml.YAMLError, ValueError, RecursionError) as error:
            raise BadBody(f"{called}: {' '.join(str(error).split())}") from None
        if document.ambiguities:
            raise BadBody(f"{called}: {describe_ambiguities(document.ambiguities)}")
        part = document.value
    if not isinstance(part, dict):
        raise BadBody(f"{called}: expected an object such as {example}")

    if name:
        part = {"name": name, **part}
    tree = coerce_to_type({section: part if name is None else [part]})
    for _, message in remove_retired(tree):
        raise BadBody(f"{called}: {message}")
    try:
        return msgspec.convert(tree, Config)
    except msgspec.ValidationError as error:
        raise BadBody(explain(error, tree, lambda path: called)) from None
    except RecursionError:
        raise BadBody(f"{called}: nested too deeply") from None


def review(
    path: str | None, environ: Mapping[str, str], sent: Sent | None = None
) -> tuple[Config, list[str], list[Path], Callable[[Path], str]]:
    """Load the configuration, collecting all errors instead of stopping at the first.

    Raises ``ConfigError`` if an error makes it impossible to continue.

    Args:
        sent: Configuration text to read instead of the file.

    Returns:
        Four items. The first is the configuration, in which valid placeholders replace the invalid values. The
        second is the error messages, and the third is the paths of the invalid values. The last is a function that
        reports where the value at a path was set.
    """
    tree, source = _read_merged(path, environ, sent)
    problems = [f"{source(setting_path)}: {message}" for setting_path, message in remove_retired(tree)]
    _keep_queue_limits_strict(tree)
    invalid_paths: list[Path] = []
    while True:
        try:
            config = msgspec.convert(tree, Config)
            break
        except msgspec.ValidationError as error:
            text = explain(error, tree, source)
            if len(problems) >= ERRORS_MAX or text in problems:
                raise ConfigError("\n".join(problems)) from None
            problems.append(text)
            try:
                invalid_paths.append(insert_placeholder(error, tree))
            except LookupError:
                raise ConfigError("\n".join(problems)) from None
        except RecursionError:
            raise ConfigError(f"{source(())}: nested too deeply") from None

    problems += _unknown_protocols(config, source)
    try:
        config = expand_all_paths(with_fabrica_variables(config, environ), environ, os.path.dirname(path or ""))
    except ConfigError as error:
        problems.append(f"{source(())}: {error}")

    def report(setting_path: Path, message: str) -> None:
        if setting_path not in invalid_paths:
            problems.append(f"{source(setting_path)}: {message}")
            invalid_paths.append(setting_path)

    def follow(secret: str | SecretRef, setting_path: Path) -> SecretText:
        try:
            return resolve_secret(secret, setting_path, environ)
        except ConfigError as error:
            report(setting_path, str(error))
            return SecretText("")

    for setting_path, message in source_overlaps(config, path):
        report(setting_path, message)
    if sent is None:
        record_private_paths(files_to_read(config, path))
    resolved = _resolve_references(config, follow, lambda at, reason: report(at, f"{dotted(at)}: {reason}"))
    return resolved, problems, invalid_paths, source


def _read_merged(path: str | None, environ: Mapping[str, str], sent: Sent | None = None) -> _Layer:
    """Read the local settings, and merge them over the cached remote configuration if there is one."""
    file = _read_local(path, sent)
    remote = _read_remote(file, environ)
    if remote is None:
        return _with_variables(file, environ)

    def source(setting_path: Path) -> str:
        for length in range(len(setting_path), 0, -1):
            for layer in (file, remote):
                if value_at(layer.tree, setting_path[:length]) is not None:
                    return layer.source(setting_path)
        return file.source(setting_path)

    local = _with_variables(_Layer(file.tree, source), environ, remote.tree)
    return _Layer(coerce_to_type(_merge(remote.tree, local.tree)), local.source)


def _read_remote(file: _Layer, environ: Mapping[str, str]) -> _Layer | None:
    """Read the cached copy of the registry's configuration. Return None if there is none."""
    local = _with_registry_variables(file, environ).tree
    key = value_at(local, ("registry", "config_key"))
    data = value_at(local, ("data",)) or Config().data
    if not (key and isinstance(key, str) and isinstance(data, str)):
        return None

    cache_file = central_copy(expand_path(data, environ), key)
    if not os.path.exists(cache_file):
        return None
    remote = _read_local(cache_file)
    if not isinstance(remote.tree, dict):
        raise ConfigError(f"{cache_file}: expected settings, such as `limits: …`")
    return remote


def _keep_queue_limits_strict(tree: Tree) -> None:
    """Turn off borrowing wherever the user has set ``slow.queue_bytes_max`` to its default value.

    Any other value turns it off by itself, but this one cannot be told from the default once the tree is converted.
    """
    default = Config().slow.queue_bytes_max
    listeners = value_at(tree, ("listeners",))
    owners = [tree, *listeners] if isinstance(listeners, list) else [tree]
    for owner in owners:
        if value_at(owner, ("slow", "queue_bytes_max")) == default:
            owner["slow"].setdefault("burst_bytes_max", default)


def _format_location(file: str, line_number: int | None) -> str:
    return file if line_number is None else f"{file}:{line_number}"


def central_copy(data: str, key: str) -> str:
    """Return the path of the file in which a node caches its remote configuration (``registry.config_key``)."""
    return os.path.join(data, "registry", "config" + os.path.splitext(key)[1].lower())


def remote_config_source(path: str | None, environ: Mapping[str, str]) -> tuple[Registry, str] | None:
    """Return ``(registry settings, data directory)``, or None if remote configuration is not enabled.

    Raises ``ConfigError`` if these settings are invalid.
    """
    tree, source = _with_registry_variables(_read_local(path), environ)
    if not value_at(tree, ("registry", "config_key")):
        return None
    tree = {name: tree[name] for name in ("data", "registry") if name in tree}
    try:
        config = msgspec.convert(tree, Config)
    except msgspec.ValidationError as error:
        raise ConfigError(explain(error, tree, source)) from None
    config = follow_secrets(expand_all_paths(config, environ, os.path.dirname(path or "")), environ)
    assert config.registry is not None
    return config.registry, config.data


def value_at(tree: Tree, setting_path: Path) -> Tree:
    """Return the value at a path in ``tree``, or None if there is none."""
    for step in setting_path:
        try:
            tree = None if isinstance(tree, str) else tree[step]
        except LookupError, TypeError:
            return None
    return tree


def _merge(under: Tree, overrides: Tree) -> Tree:
    """Merge ``overrides`` into ``under``, recursing into sections. Other values, including lists, are replaced."""
    if not (isinstance(under, dict) and isinstance(overrides, dict)):
        return overrides
    return under | {name: _merge(under.get(name), value) for name, value in overrides.items()}


def _read_local(path: str | None, sent: Sent | None = None) -> _Layer:
    """Read a file, or the text ``sent`` in its place."""
    tree: Tree = {}
    find_line = None
    if sent is not None:
        path = SENT
        tree, find_line = read_sent(sent, path)
    elif path is not None:
        if path.endswith((".yaml", ".yml")) and "\0" not in path and not os.path.lexists(path):
            command = f"relay init {shlex.quote(path)}"
            raise ConfigError(f"{path}: No such file or directory; create it with: {command}")
        tree, find_line = read_file(path)

    if isinstance(tree, dict):
        tree = _without_empty_sections(tree, schema.root())

    def source(setting_path: Path) -> str:
        number = find_line(setting_path) if find_line is not None else None
        return _format_location(path or "the environment", number)

    return _Layer(tree, source)


def _with_variables(file: _Layer, environ: Mapping[str, str], remote: Tree = None) -> _Layer:
    """Return a copy of ``file`` to which the variables have been applied."""
    if not isinstance(file.tree, dict):
        return file
    tree = copy.deepcopy(file.tree)
    overrides = override(tree, environ, remote)
    return _Layer(coerce_to_type(tree), lambda path: variable_at(overrides, path) or file.source(path))


def _with_registry_variables(file: _Layer, environ: Mapping[str, str]) -> _Layer:
    """Apply only the variables that locate the registry. The others may refer to entries of the registry's lists."""
    return _with_variables(file, variables_for(environ, ("data",), ("registry",)))


def _unknown_protocols(config: Config, source: Callable[[Path], str]) -> Iterator[str]:
    """Yield an error for each unknown protocol.

    The schema cannot check protocol names, because they are defined by ``relay.dialects.registry``.
    """
    register_protocols(config)
    for section in ("listeners", "standby_listeners"):
        for number, listener in enumerate(getattr(config, section)):
            for index, name in enumerate(listener.protocols):
                if name not in protocols():
                    path = (section, number, "protocols", index)
                    yield f"{source(path)}: {dotted(path)}: {not_one_of(protocols(), name)}"


def _without_empty_sections(tree: dict[str, Tree], type_info: inspect.StructType) -> dict[str, Tree]:
    """Drop empty sections (``limits:`` alone is null in YAML), so that their defaults apply."""
    pruned = {}
    for name, value in tree.items():
        field = schema.field(type_info, name) if isinstance(name, str) else None
        inner = schema.strip_metadata(field.type) if field is not None else None
        if isinstance(inner, inspect.StructType):
            if value is None:
                continue
            if isinstance(value, dict):
                value = _without_empty_sections(value, inner)
        pruned[name] = value
    return pruned


# --- comparing configurations -------------------------------------------------------------------------------------

RESTART: Final = tuple(restart_settings(schema.root()))
"""The settings and sections that cannot be changed without a restart."""


def differences(old: Config, new: Config) -> tuple[list[str], list[str]]:
    """Return two lists of changed settings: those that take effect at once, and those that need a restart."""
    plan = plan_reload(old, new)
    return plan.applied, plan.pending


# --- secrets ------------------------------------------------------------------------------------------------------


def follow_secrets(config: Config, environ: Mapping[str, str]) -> Config:
    """Return ``config`` with each reference replaced by its value, and its URLs expanded. Raises ``ConfigError``."""

    def refuse(path: Path, reason: str) -> None:
        raise ConfigError(f"{dotted(path)}: {reason}")

    record_private_paths(files_to_read(config, None))
    return _resolve_references(config, lambda secret, path: resolve_secret(secret, path, environ), refuse)


def _resolve_references(
    config: Config, follow: Callable[[str | SecretRef, Path], str], refuse: Callable[[Path, str], None]
) -> Config:
    """Replace secrets and references to addresses by what ``follow`` returns, and then expand the URLs."""

    def follow_address(address: str | SecretRef, path: Path) -> str:
        return address if isinstance(address, str) else follow(address, path).strip()

    resolved = _map_secrets(config, (), follow, follow_address)
    assert isinstance(resolved, Config)
    entries = plugin_values.map_references(config.plugin_settings, follow)
    return expand_urls(msgspec.structs.replace(resolved, plugin_settings=entries), refuse)


def resolve_secret(secret: str | SecretRef, path: Path, environ: Mapping[str, str]) -> SecretText:
    """Resolve one secret from its literal value, file or environment variable. Raises ``ConfigError``."""
    if isinstance(secret, SecretText):
        return secret
    if isinstance(secret, str):
        placeholder = _PLACEHOLDER.search(secret)
        if placeholder:
            raise ConfigError(
                f"{dotted(path)}: variables are not expanded in a secret; "
                f"write `{path[-1]}: {{env: {placeholder[1] or 'NAME'}}}` to read it from the environment"
            )
        return SecretText(secret)

    if bool(secret.file) == bool(secret.env):
        raise ConfigError(f"{dotted(path)}: give either file or env")
    if secret.env:
        text = environ.get(secret.env, "")
        if not text:
            raise ConfigError(f"{dotted(path)}: the variable {secret.env} is not set")
    else:
        label = f"{dotted(path)}: {secret.file}"
        text = read_text(secret.file, SECRET_BYTES_MAX, label).rstrip("\r\n")
        if not text:
            raise ConfigError(f"{label}: the file is empty")
    return SecretText(text)


def mask_secrets(config: Config) -> Config:
    """Return ``config`` for display, with literal secrets replaced by asterisks.

    References are left unchanged. An empty secret stays empty, because asterisks would make it look as if it were set.
    """

    def mask(secret: str | SecretRef, path: Path) -> str | SecretRef:
        if not isinstance(secret, str):
            return secret
        return MASK if secret else ""  # a plain string, because msgspec cannot encode a SecretText

    def mask_address(address: str | SecretRef, path: Path) -> str | SecretRef:
        return redact_url(address) if isinstance(address, str) else address

    entries = plugin_values.masked_entries(config.plugin_settings)
    masked = _map_secrets(config, (), mask, mask_address, redaction.masked_setting)
    assert isinstance(masked, Config)
    # Only a plugin knows which of its settings are secret.
    plugins = {protocol: dict.fromkeys(settings, MASK) for protocol, settings in config.protocol_settings.items()}
    components = tuple(
        msgspec.structs.replace(component, extra=dict.fromkeys(component.extra, MASK))
        for component in config.components
    )
    return msgspec.structs.replace(masked, plugin_settings=entries, protocol_settings=plugins, components=components)


def _map_secrets(
    value: Any,
    path: Path,
    map_secret: Callable[[Any, Path], object],
    map_address: Callable[[Any, Path], object],
    map_other: Callable[[Any], object] = lambda value: value,
) -> Any:
    """Return a transformed copy of ``value``.

    Each secret is replaced by ``map_secret(secret, path)``, each address that relay dials by
    ``map_address(address, path)``, and every other setting by ``map_other(value)``.
    """
    if value is NOTHING:
        return value  # Its identity tells the checks that the file has left `permissions` out.
    if isinstance(value, tuple):
        return tuple(
            _map_secrets(item, (*path, index), map_secret, map_address, map_other) for index, item in enumerate(value)
        )
    if not isinstance(value, msgspec.Struct):
        return map_other(value)

    type_info = schema.struct(type(value))
    changes = {}
    for field in type_info.fields:
        old = getattr(value, field.name)
        setting_path = (*path, field.encode_name)
        if schema.is_secret(field):
            changes[field.name] = old if old is None else map_secret(old, setting_path)
        elif not has_marker(field, DIALED):
            changes[field.name] = _map_secrets(old, setting_path, map_secret, map_address, map_other)
        elif isinstance(old, tuple):
            changes[field.name] = tuple(map_address(item, (*setting_path, index)) for index, item in enumerate(old))
        else:
            changes[field.name] = map_address(old, setting_path)
    return msgspec.structs.replace(value, **changes)
