"""Reading the configuration: a file, then ``RELAY_…`` variables over it, then secrets by reference.

    load(path, environ)     file ─▶ tree ─▶ with variables ─▶ Config ─▶ with secrets read
                            files           env               node      here; explained: mistakes
    review(path, environ)   the same, going on behind each mistake
    differences(old, new)   what a running node can take over, and what needs a restart

An empty file, or none, is the defaults. Checks across settings are in ``relay.node.checks.config``.
"""

from __future__ import annotations

import os.path
from collections.abc import Callable, Iterator, Mapping
from typing import Any, Final

import msgspec
import msgspec.inspect as inspect
import yaml

from relay.config import Config, Listener
from relay.config.loader import redaction
from relay.config.loader import schema as shapes
from relay.config.loader.env import override, variable_at
from relay.config.loader.error_messages import explain, mend, not_one_of
from relay.config.loader.parsers import Tree, parse_yaml, read_file, read_sent, read_text, said
from relay.config.loader.paths import found as found_path
from relay.config.loader.paths import located
from relay.config.loader.schema import Path, dotted
from relay.config.registry import Registry
from relay.config.types import SecretRef, Sent
from relay.dialects.registry import protocols
from relay.errors import BadBody, ConfigError

SECRET_BYTES_MAX: Final = 64 * 1024
MISTAKES_MAX: Final = 100
"""So many of one file are told at once."""
MASK: Final = redaction.MASK
SENT: Final = "configuration"
"""What mistakes call one that is in no file."""


class SecretText(str):
    """A secret that does not show itself when a struct with it is printed."""

    __slots__ = ()

    def __repr__(self) -> str:
        return repr(MASK)


def load(path: str | None, environ: Mapping[str, str]) -> Config:
    """The configuration with secrets read. Raises ``ConfigError`` with one sentence for the first mistake."""
    config = read(path, environ)
    try:
        return follow_secrets(located(config, environ, os.path.dirname(path or "")), environ)
    except ConfigError as error:
        raise ConfigError(f"{path or 'the environment'}: {error}") from None


def read(path: str | None, environ: Mapping[str, str]) -> Config:
    """The configuration with references to secrets left as they are. Raises ``ConfigError``."""
    tree, source = _whole(path, environ)
    try:
        config = msgspec.convert(tree, Config)
    except msgspec.ValidationError as error:
        raise ConfigError(explain(error, tree, source)) from None
    except RecursionError:
        raise ConfigError(f"{source(())}: nested too deeply") from None
    for mistake in _unspoken(config, source):
        raise ConfigError(mistake)
    return config


def read_listener(name: str, settings: object, environ: Mapping[str, str], folder: str = "") -> Listener:
    """One listener as the configuration has it, with secrets read: an object, or the text of one in YAML. ``folder``:
    where its files may be, too. Raises ``BadBody`` with one sentence for what is no listener, ``ConfigError`` for what
    does not work."""
    config = read_part(settings, "settings", "{address: tcp:9000, protocols: [relay]}", "listeners", name)
    for mistake in _unspoken(config, lambda path: "settings"):
        raise ConfigError(mistake)
    return follow_secrets(located(config, environ, folder), environ).listeners[0]


def read_part(part: object, called: str, example: str, section: str, name: str | None = None) -> Config:
    """A configuration that has only ``part`` as its ``section``: an object, or the text of one in YAML. With a ``name``
    it is the one member of a list. Raises ``BadBody`` with one sentence, in which the part is ``called`` so."""
    if isinstance(part, str):
        text = part
        try:
            part = parse_yaml(text)
        except yaml.MarkedYAMLError as error:
            mark = error.problem_mark
            place = "" if mark is None else f" (line {mark.line + 1}, column {mark.column + 1})"
            raise BadBody(f"{called}: {said(error, text)}{place}") from None
        except (yaml.YAMLError, ValueError, RecursionError) as error:
            raise BadBody(f"{called}: {' '.join(str(error).split())}") from None
    if not isinstance(part, dict):
        raise BadBody(f"{called}: expected an object such as {example}")
    tree = {section: part if name is None else [{"name": name, **part} if name else part]}
    try:
        return msgspec.convert(tree, Config)
    except msgspec.ValidationError as error:
        raise BadBody(explain(error, tree, lambda path: called)) from None
    except RecursionError:
        raise BadBody(f"{called}: nested too deeply") from None


def review(
    path: str | None, environ: Mapping[str, str], sent: Sent | None = None
) -> tuple[Config, list[str], list[Path], Callable[[Path], str]]:
    """As ``load``, telling all mistakes at once: the configuration with something right in their place, a sentence for
    each, where they are, and what tells where the value at a path comes from. ``sent``: what is to be read in place of
    the file. Raises ``ConfigError`` where nothing can be read."""
    sentences: list[str] = []
    tree, source = _whole(path, environ, sentences, sent)
    places: list[Path] = []
    while True:
        try:
            config = msgspec.convert(tree, Config)
            break
        except msgspec.ValidationError as error:
            sentence = explain(error, tree, source)
            if len(sentences) >= MISTAKES_MAX or sentence in sentences:
                raise ConfigError("\n".join(sentences)) from None
            sentences.append(sentence)
            try:
                places.append(mend(error, tree))
            except LookupError:
                raise ConfigError("\n".join(sentences)) from None
        except RecursionError:
            raise ConfigError(f"{source(())}: nested too deeply") from None
    sentences += _unspoken(config, source)
    try:
        config = located(config, environ, os.path.dirname(path or ""))
    except ConfigError as error:
        sentences.append(f"{source(())}: {error}")

    def follow(secret: str | SecretRef, place: Path) -> SecretText:
        try:
            return _secret_text(secret, place, environ)
        except ConfigError as error:
            if place not in places:
                sentences.append(f"{source(place)}: {error}")
                places.append(place)
            return SecretText("")

    found = _with_secrets(config, (), follow)
    assert isinstance(found, Config)
    return found, sentences, places, source


def _whole(
    path: str | None, environ: Mapping[str, str], tabs: list[str] | None = None, sent: Sent | None = None
) -> tuple[Tree, Callable[[Path], str]]:
    """As ``_own``, laid over the copy of what the registry has, if there is one."""
    own, source = _own(path, environ, tabs, sent)
    key = _at(own, ("registry", "config_key"))
    data = _at(own, ("data",)) or Config().data
    if not (key and isinstance(key, str) and isinstance(data, str)):
        return own, source
    copy = central_copy(found_path(data, environ), key)
    if not os.path.exists(copy):
        return own, source
    central, line = read_file(copy, tabs)
    if not isinstance(central, dict):
        raise ConfigError(f"{copy}: expected settings, such as `limits: …`")

    def either(place: Path) -> str:
        said = [each for each in (own, central) if _at(each, place) is not None]
        said = said or [each for each in (own, central) if _at(each, place[:1]) is not None]
        if not said or said[0] is own:
            return source(place)
        return copy + ("" if (number := line(place)) is None else f":{number}")

    return _over(_without_empty_sections(central, shapes.root()), own), either


def central_copy(data: str, key: str) -> str:
    """Where a node keeps the text of ``registry.config_key``."""
    return os.path.join(data, "registry", "config" + os.path.splitext(key)[1].lower())


def centre_of(path: str | None, environ: Mapping[str, str]) -> tuple[Registry, str] | None:
    """The registry that has more of the configuration, and the data directory. Raises ``ConfigError``."""
    tree, source = _own(path, environ)
    if not _at(tree, ("registry", "config_key")):
        return None
    tree = {name: tree[name] for name in ("data", "registry") if name in tree}
    try:
        config = msgspec.convert(tree, Config)
    except msgspec.ValidationError as error:
        raise ConfigError(explain(error, tree, source)) from None
    config = follow_secrets(located(config, environ, os.path.dirname(path or "")), environ)
    assert config.registry is not None
    return config.registry, config.data


def _at(tree: Tree, place: Path) -> Tree:
    """None: nothing is there."""
    for step in place:
        try:
            tree = None if isinstance(tree, str) else tree[step]
        except (LookupError, TypeError):
            return None
    return tree


def _over(under: Tree, over: Tree) -> Tree:
    """Sections are joined; any other value, a list too, replaces the one under it."""
    if not (isinstance(under, dict) and isinstance(over, dict)):
        return over
    return under | {name: _over(under.get(name), value) for name, value in over.items()}


def _own(
    path: str | None, environ: Mapping[str, str], tabs: list[str] | None = None, sent: Sent | None = None
) -> tuple[Tree, Callable[[Path], str]]:
    """What file and environment say, and what tells where the value at a path comes from. Raises ``ConfigError``."""
    tree: Tree = {}
    line = None
    if sent is not None:
        path = SENT
        tree, line = read_sent(sent, path, [] if tabs is None else tabs)
    elif path is not None:
        tree, line = read_file(path, tabs)
    overrides: dict[Path, str] = {}
    if isinstance(tree, dict):
        tree = _without_empty_sections(tree, shapes.root())
        overrides = override(tree, environ)

    def source(place: Path) -> str:
        variable = variable_at(overrides, place)
        if variable is not None:
            return variable
        number = line(place) if line is not None else None
        return (path or "the environment") + ("" if number is None else f":{number}")

    return tree, source


def _unspoken(config: Config, source: Callable[[Path], str]) -> Iterator[str]:
    """Protocols that there are not; which there are is known to a table only."""
    for number, listener in enumerate(config.listeners):
        for place, name in enumerate(listener.protocols):
            if name not in protocols():
                path = ("listeners", number, "protocols", place)
                yield f"{source(path)}: {dotted(path)}: {not_one_of(protocols(), name)}"


def _without_empty_sections(tree: dict[str, Tree], shape: inspect.StructType) -> dict[str, Tree]:
    """Sections of which only the name is there (``limits:`` in YAML is null) are left out: they are the defaults."""
    found = {}
    for name, value in tree.items():
        field = shapes.field(shape, name) if isinstance(name, str) else None
        inner = shapes.bare(field.type) if field is not None else None
        if isinstance(inner, inspect.StructType):
            if value is None:
                continue
            if isinstance(value, dict):
                value = _without_empty_sections(value, inner)
        found[name] = value
    return found


# --- what changed -------------------------------------------------------------------------------------------------

RESTART: Final = (
    "data", "reactor", "workers", "store", "handlers", "cluster", "redis", "log.format", "log.file", "due_cluster",
    "registry", "auth.scrypt_threads_max", "api.request_bytes_max", "proxy.driver", "proxy.outside",
    "rooms.classes", "bus", "bridges", "majula",
)  # fmt: skip
"""Settings, or beginnings of their paths, that a running node cannot take over."""


def differences(old: Config, new: Config) -> tuple[list[str], list[str]]:
    """Paths of the settings that differ: those that can change in a running node, and those that need a restart.

    Listeners are told apart by their name, ``listeners.web``, other lists are one setting. A listener whose address
    changed can be replaced while the node runs, so it is no reason for a restart.
    """
    changed: list[str] = []
    _compare(old, new, "", changed)
    restart = [each for each in changed if any(each == one or each.startswith(f"{one}.") for one in RESTART)]
    return [each for each in changed if each not in restart], restart


def _compare(old: msgspec.Struct, new: msgspec.Struct, prefix: str, changed: list[str]) -> None:
    for name in old.__struct_fields__:
        before, after, path = getattr(old, name), getattr(new, name), prefix + name
        if before == after:
            continue
        if path == "listeners":
            one, other = ({each.label: each for each in value} for value in (before, after))
            for label in dict.fromkeys([*one, *other]):
                if label not in one or label not in other:
                    changed.append(f"{path}.{label} ({'added' if label in other else 'removed'})")
                elif one[label] != other[label]:
                    _compare(one[label], other[label], f"{path}.{label}.", changed)
        elif isinstance(before, msgspec.Struct) and isinstance(after, msgspec.Struct):
            _compare(before, after, f"{path}.", changed)
        else:
            changed.append(path)


# --- secrets ------------------------------------------------------------------------------------------------------


def follow_secrets(config: Config, environ: Mapping[str, str]) -> Config:
    """``config`` with every secret's text in place of its reference. Raises ``ConfigError``."""

    found = _with_secrets(config, (), lambda secret, path: _secret_text(secret, path, environ))
    assert isinstance(found, Config)
    return found


def _secret_text(secret: str | SecretRef, path: Path, environ: Mapping[str, str]) -> SecretText:
    """One secret's text. Raises ``ConfigError``."""
    if isinstance(secret, str):
        return SecretText(secret)
    if bool(secret.file) == bool(secret.env):
        raise ConfigError(f"{dotted(path)}: give either file or env")
    if secret.env:
        text = environ.get(secret.env, "")
        if not text:
            raise ConfigError(f"{dotted(path)}: the variable {secret.env} is not set")
    else:
        what = f"{dotted(path)}: {secret.file}"
        text = read_text(secret.file, SECRET_BYTES_MAX, what).rstrip("\r\n")
        if not text:
            raise ConfigError(f"{what}: the file is empty")
    return SecretText(text)


def mask_secrets(config: Config) -> Config:
    """``config`` for showing: secrets that stand in it are replaced by asterisks, references stay."""

    def mask(secret: str | SecretRef, path: Path) -> str | SecretRef:
        return MASK if isinstance(secret, str) else secret

    found = _with_secrets(config, (), mask)
    assert isinstance(found, Config)
    return found


def _with_secrets(value: Any, path: Path, use: Callable[[Any, Path], object]) -> Any:
    """``value`` with ``use(secret, path)`` for every secret in it."""
    if isinstance(value, tuple):
        return tuple(_with_secrets(each, (*path, index), use) for index, each in enumerate(value))
    if not isinstance(value, msgspec.Struct):
        return value
    shape = shapes.struct(type(value))
    changes = {}
    for each in shape.fields:
        old, place = getattr(value, each.name), (*path, each.encode_name)
        if shapes.is_secret(each.type):
            changes[each.name] = old if old is None else use(old, place)
        else:
            changes[each.name] = _with_secrets(old, place, use)
    return msgspec.structs.replace(value, **changes)
