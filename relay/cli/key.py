"""``relay key``: manages API keys, and the node and client keys for the secure channel.

See ``docs/integrations/secure-channel.md``.
"""

from __future__ import annotations

import base64
import json
import os
from pathlib import Path

import click

from relay.cli.terminal import echo, echo_json
from relay.errors import ConfigError


@click.group()
def key() -> None:
    """Show and create keys for the secure channel and the HTTP API."""


@key.command()
@click.option("--config", "file", type=click.Path(), default=None, help="The node's configuration file.")
@click.option("--data", type=click.Path(), default=None, help="The node's data directory, instead of --config.")
@click.option("--json", "as_json", is_flag=True, help='Print {"fingerprint": …, "public": …}.')
def show(file: str | None, data: str | None, as_json: bool) -> None:
    """Print the fingerprint of a node's key, for clients to pin. The key is created if it does not exist."""
    from relay.config.loader.load import load
    from relay.node.key_files import load_identity
    from relay.wire.secure import public_identity

    data_directory = Path(data or load(file, os.environ).data)
    private = load_identity(data_directory)
    _print_public_key(public_identity(private), as_json)


@key.command()
@click.argument("file", type=click.Path())
@click.option("--json", "as_json", is_flag=True, help='Print {"fingerprint": …, "public": …}.')
def make(file: str, as_json: bool) -> int:
    """Create a client key in FILE (PEM), and print its public key for the server's auth.keys setting."""
    from relay.node.key_files import write_identity
    from relay.wire.secure import public_identity

    if Path(file).exists():
        echo(f"{file}: the file already exists", err=True)
        return 2
    try:
        private = write_identity(Path(file))
    except OSError as error:
        echo(f"{error.filename or file}: {error.strerror}", err=True)
        return 1
    _print_public_key(public_identity(private), as_json)
    return 0


@key.command()
@click.argument("name")
@click.option(
    "--role",
    type=click.Choice(["read", "publish", "operate", "admin"]),
    default="publish",
    help="Role in the configuration that is printed or added. With --json alone, you write that entry yourself.",
)
@click.option("--realm", default="default", help='The key\'s realm, or "*" to let it name any. [default: default]')
@click.option("--add-to", "file", type=click.Path(dir_okay=False), help="Add the hash to this configuration file.")
@click.option("--json", "as_json", is_flag=True, help='Print {"key": …, "hash": …}.')
def api(name: str, role: str, realm: str, file: str | None, as_json: bool) -> None:
    """Create an HTTP API key for the application NAME, and print the configuration to add to the node.

    The key is printed only once and is not stored. A running node accepts it once it has reloaded its configuration.
    """
    import secrets

    from relay.admin.auth import KEY_BYTES, PREFIX, hash_of
    from relay.cli.key_insertion import add_api_key

    new_key = PREFIX + secrets.token_urlsafe(KEY_BYTES)
    key_hash = hash_of(new_key)
    entry = {"name": name, "role": role, "hash": key_hash}
    if realm != "default":
        entry["realm"] = realm
    if file is not None:
        try:
            add_api_key(file, entry)
        except (ConfigError, OSError) as error:
            if not as_json:
                _print_key_with_section(new_key, entry)
            raise click.ClickException(f"{error}; add the key by hand, and reload or restart the node") from None

    if as_json:
        echo_json({"key": new_key, "hash": key_hash}, ensure_ascii=True)
    elif file is not None:
        echo(f"{new_key}\n\nSave this key now. {file} has only its hash, which a reload applies.", multiline=True)
        _explain_session_listeners(role)
    else:
        _print_key_with_section(new_key, entry)


def _print_key_with_section(new_key: str, entry: dict[str, str]) -> None:
    realm = f", realm: {json.dumps(entry['realm'])}" if "realm" in entry else ""
    fields = f"name: {json.dumps(entry['name'])}, role: {entry['role']}{realm}, hash: {entry['hash']}"
    section = f"api:\n  keys:\n    - {{{fields}}}"
    echo(
        f"{new_key}\n\nSend it as `Authorization: Bearer KEY`. Add this to the configuration:\n\n{section}",
        multiline=True,
    )
    echo("\n# If the file already has api or keys, put the rest below that line.", multiline=True)
    _explain_session_listeners(entry["role"])


def _explain_session_listeners(role: str) -> None:
    if role != "publish":
        echo(
            "\n# To use it as --token too, add session_listeners: [NAME], with the listener that commands use.",
            multiline=True,
        )


def _print_public_key(public: bytes, as_json: bool) -> None:
    from relay.wire.secure import fingerprint

    text = base64.b64encode(public).decode()
    if as_json:
        echo_json({"fingerprint": fingerprint(public), "public": text}, ensure_ascii=True)
    else:
        echo(f"fingerprint  {fingerprint(public)}\npublic key   {text}", multiline=True)
