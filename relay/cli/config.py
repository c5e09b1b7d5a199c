"""``relay config``: checks, prints, documents and imports configurations, and hashes passwords for them.

Like a node, ``check`` and ``show`` apply ``RELAY_…`` environment variables.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable
from typing import Any

import click
import msgspec

from relay.cli._retired import retired_defaults_option
from relay.cli.terminal import ask_for_new_password, echo, echo_document, echo_json
from relay.compat.registry import BUILTIN_INTEGRATIONS
from relay.config import Config
from relay.config.imports.defaults import default_notes
from relay.config.loader import load as config_load
from relay.config.loader.protocol_plugins import load_plugin
from relay.config.loader.retired import retired_notes
from relay.config.loader.yaml_versions import dump_yaml
from relay.errors import ConfigError

SCHEMA_DIALECT = "https://json-schema.org/draft/2020-12/schema"


@click.group()
def config() -> None:
    """Check and print configurations."""


@config.command()
@click.argument("file", type=click.Path(), default="relay.yaml")
@click.option("--json", "as_json", is_flag=True, help='Print {"valid": …, "problems": […]}, and any "notes" or "info".')
@click.option("--connect", is_flag=True, help="Also try the servers that FILE names. This changes none of their data.")
@click.option("--for-reload", is_flag=True, help="Check for a running node: refuse an empty FILE, and test no ports.")
@click.option(
    "--embedded-plugin",
    "embedded_plugins",
    metavar="NAME",
    multiple=True,
    help="Skip the plugin_settings of a plugin that your program passes to add_plugin. Can be repeated.",
)
def check(file: str, as_json: bool, connect: bool, for_reload: bool, embedded_plugins: tuple[str, ...]) -> int:
    """Report every error in the configuration FILE (by default relay.yaml), and exit with 2 if there are any.

    This also reads certificates, imports plugins and rooms, and tests directories and ports. Some problems, such as a
    port in use, may no longer exist when the node starts. Those are reported as notes instead of errors.
    If the application uses pydantic, the plugins' routes() are called, to check their models.
    Except with --for-reload, it also prints the retired settings that you can delete, as information.

    With --connect, it logs in to Redis, PostgreSQL and brokers, and checks the versions and permissions that the
    configuration needs of the first two. It also connects to the URLs of hooks, webhooks and key sets, but sends no
    request.
    """
    from relay.cli.config_check import examine

    problems, notes = examine(
        file, os.environ, connect, checks_models=True, for_reload=for_reload, embedded_plugins=embedded_plugins
    )
    info = [] if problems or for_reload else list(retired_notes(config_load.written_settings(file, os.environ)))
    if as_json:
        report: dict[str, object] = {"valid": not problems, "problems": problems}
        if notes:
            report["notes"] = notes
        if info:
            report["info"] = info
        echo_json(report)
    else:
        for text in info:
            echo(f"{file}: info: {text}", err=True)
        for note in notes:
            echo(f"{file}: note: {note}", err=True)
        for problem in problems:
            echo(problem, err=True, multiline=True)
        if not problems:
            echo(f"{file}: valid")
    return 2 if problems else 0


@config.command()
@click.argument("pid", type=click.IntRange(min=1))
def reload(pid: int) -> None:
    """Reload the node PID from its systemd unit, and fail with the node's reason if it refuses.

    This is the command for ExecReload=, and needs RuntimeDirectory=. Elsewhere, use "relay node reload".
    """
    from relay.node.process.reload_answer import request_reload

    request_reload(pid)


@config.command()
@click.argument("file", type=click.Path(), required=False)
@click.option("--json", "as_json", is_flag=True, help="Print JSON instead of YAML.")
def show(file: str | None, as_json: bool) -> None:
    """Print the effective configuration: FILE, the environment and the defaults. Secrets are masked."""
    from relay.cli.config_check import find_conflicts

    document = to_plain_data(config_load.mask_secrets(config_load.read(file, os.environ)))
    if as_json:
        echo_json(document, indent=2)
    else:
        echo_document(dump_yaml(document))
    for problem in find_conflicts(file, os.environ):
        echo(f"# error: {problem}", err=True)


def _import_mosquitto(path: str) -> tuple[dict[str, Any], list[str]]:
    from relay.config.imports import mosquitto

    return mosquitto.convert(path)


_IMPORTERS: dict[str, Callable[[str], tuple[dict[str, Any], list[str]]]] = {
    "mosquitto": _import_mosquitto,
    **{system.importer_name: system.import_config for system in BUILTIN_INTEGRATIONS if system.importer_name},
}


class _ServerChoice(click.Choice):  # type: ignore[type-arg]  # generic only since click 8.2
    """Accepts the name of an installed protocol plugin in addition to the listed choices."""

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        if value not in self.choices and load_plugin(value) is not None:
            return value
        return super().convert(value, param, ctx)


@config.command("import")
@click.argument("server", type=_ServerChoice(sorted(_IMPORTERS)))
@click.argument("file", type=click.Path())
@click.option("--run-components", is_flag=True, help="Run the router's Autobahn components inside the node.")
@click.option("--raft", is_flag=True, help="Convert a cluster with a size to a Raft cluster instead of a mesh.")
@retired_defaults_option
def import_(server: str, file: str, run_components: bool, raft: bool) -> None:
    """Convert FILE, the configuration of another SERVER, and print the result. Comments list what was not converted.

    If an access rule cannot be converted, the command prints the result, names the rule, and fails. If a node would
    refuse the resulting settings, it prints only the reasons, and fails.
    """
    from relay.cli.config_check import find_import_conflicts
    from relay.config.imports.source_file import AccessNote

    system = next((system for system in BUILTIN_INTEGRATIONS if system.importer_name == server), None)
    if raft and run_components:
        raise click.UsageError("no server supports both --raft and --run-components")
    if raft:
        if system is None:
            raise ConfigError(f"--raft: the configuration of {server} has no cluster size to convert")
        converted, notes = system.import_with_raft(file)
    elif run_components:
        if system is None:
            raise ConfigError(f"--run-components: the configuration of {server} has no components")
        converted, notes = system.import_with_components(file)
    elif server in _IMPORTERS:
        converted, notes = _IMPORTERS[server](file)
    else:
        plugin = load_plugin(server)
        assert plugin is not None
        converted, notes = plugin.import_config(file)
        notes = [*notes, *default_notes(converted, notes)]

    config_load.validate_settings(msgspec.json.decode(msgspec.json.encode(converted)), file)
    comments = "".join(f"# {' '.join(note.split())}\n" for note in notes)
    text = f"{dump_yaml(msgspec.to_builtins(converted))}\n{comments}"
    conflicts = find_import_conflicts(text)
    if conflicts:
        summary = f"{file}: a node would refuse the result; change what leads to these settings, and import it again:"
        raise ConfigError("\n".join([summary, *conflicts]))
    echo_document(text)

    access_notes = [note for note in notes if isinstance(note, AccessNote)]
    if access_notes:
        summary = f"{file}: the result does not give clients the same access as the original; complete it by hand:"
        raise ConfigError("\n".join([summary, *access_notes]))


@config.command()
def schema() -> None:
    """Print the JSON Schema of the configuration, for editors and other programs."""
    echo_json({"$schema": SCHEMA_DIALECT} | msgspec.json.schema(Config), indent=2)


@config.command()
def docs() -> None:
    """Print the configuration reference as Markdown."""
    from relay.cli.config_docs import page

    echo_document(page())


@config.command()
@click.option("--stdin", "from_stdin", is_flag=True, help="Read the password from standard input, one line.")
def password(from_stdin: bool) -> None:
    """Prompt for a password and print its hash, for the password_scrypt setting of auth.static."""
    from relay.core.auth.passwords import SALT_BYTES, hash_password

    text = _read_password(from_stdin)
    try:
        echo(hash_password(text, os.urandom(SALT_BYTES)).line())
    except ValueError as error:
        raise ConfigError(str(error)) from None


@config.command()
@click.option("--count", type=click.IntRange(min=1), default=1, help="How many passwords to generate.")
def device_password(count: int) -> None:
    """Generate random passwords that are quick to check, and print each with its hash for auth.static."""
    from relay.core.auth.passwords import generate_password

    for _ in range(count):
        text, stored = generate_password()
        echo(f"{text} {stored.line()}")


@config.command()
@click.option("--stdin", "from_stdin", is_flag=True, help="Read the password from standard input, one line.")
def wamp_password(from_stdin: bool) -> None:
    """Prompt for a password and print the auth.wamp credentials for the wampcra and scram methods."""
    from relay.core.auth.wamp import derive_credentials

    credentials = derive_credentials(_read_password(from_stdin))
    for name, text in credentials.items():
        echo(f"{name}: {text}")


def _read_password(from_stdin: bool) -> str:
    if from_stdin:
        return sys.stdin.readline().rstrip("\r\n")
    try:
        return ask_for_new_password()
    except click.Abort:
        if not sys.stdin.isatty():
            echo("\nrelay: to read the password from a pipe, add --stdin", err=True, multiline=True)
        raise


def to_plain_data(value: Config) -> Any:
    """Convert a configuration to plain data, as a file would hold it.

    A secret is written as a mapping that contains only the field that is set, such as ``{file: PATH}``.
    """
    return _trim_secret_references(msgspec.to_builtins(value))


def _trim_secret_references(value: Any) -> Any:
    if isinstance(value, dict):
        if value.keys() == {"file", "env"}:
            return {name: item for name, item in value.items() if item}
        return {name: _trim_secret_references(item) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_trim_secret_references(item) for item in value]
    return value
