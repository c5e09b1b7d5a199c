"""``relay init``: writes a starter configuration with a newly generated secret and API keys."""

from __future__ import annotations

import hashlib
import json
import os
import secrets
import shlex
import subprocess
from pathlib import Path
from typing import Final

import click

from relay.admin.auth import KEY_BYTES, PREFIX, hash_of
from relay.config import Config
from relay.config._redis_url import parse_redis_url
from relay.errors import ConfigError
from relay.node.checks.preflight import check_ports

SECRET_BYTES: Final = 32
SECRETS_DIRECTORY: Final = "relay-secrets"
GIT_TIMEOUT_S: Final = 10
SAMPLE_SHA256: Final = "ee96ba2f76f87fc81c7b3168192ed870a64d0842b3c4e69258b013849407bdd2"
"""The digest of the ``relay.yaml`` in relay's repository, which is the only file that this command replaces."""
TEXT: Final = """\
# A relay node: relay run --config={name}
# Validate this file with "relay config check {name}". See all settings with "relay config show {name}".

data: {data}                 # the data directory

listeners:                          # local only; for remote clients use tcp:8000 with tls
  - name: web                       # the demo app, HTTP and WebSocket
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket, wamp]    # wamp is for Autobahn; add mqtt or centrifuge for their clients
    # Pages from other origins, such as your front end's development server, must be listed:
    # websocket: {{origins: ["http://localhost:5173"]}}
  - name: stream                    # TCP clients
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay, wamp]        # add mqtt for MQTT clients, which send their token as the password

auth:                               # every client needs a token: relay token create ann
  order: [key, static, jwt, http, procedure]    # every way to log in except anonymous
  jwt:
    - name: own
      algorithms: [HS256]
      secret: {secret}
      permissions:                  # for tokens that specify none
        publish: [lobby, "room.**", "user.{{user}}.**"]
        subscribe: [lobby, "room.**", "user.{{user}}.**"]
        presence: [lobby, "room.**"]
        push: ["**"]
        enqueue: []                 # queues that users may add jobs to; the HTTP API's keys may use all
        call: ["**"]
        register: ["hello.{{user}}"]

api:
  keys:                             # hashes of HTTP API keys; create another with: relay key api NAME
    # Both keys act only in the realm "default". To log out other tenants' users, add realm: NAME, or realm: "" for all.
    - name: backend                 # may only publish, push, enqueue, call and log users out
      role: publish
      hash: {backend_hash}
      may_log_out: true
    - name: operator                # may do everything in its realm, also in the console
      role: admin
      hash: {operator_hash}
      session_listeners: [stream]   # where the relay command may use it as --token

channels:
  - {{pattern: lobby, history: {{}}}}   # keep recent messages for later subscribers
"""


@click.command()
@click.argument("file", type=click.Path(dir_okay=False), default="relay.yaml")
@click.option("--redis", "redis_url", metavar="URL", help="Keep all state in this Redis: redis://… or rediss://….")
def init(file: str, redis_url: str | None) -> None:
    """Write a starter configuration to FILE (by default relay.yaml), and print the next steps.

    The file contains a new secret for signing tokens. It also sets up two API keys, one for a back end and one for an
    operator. The keys are printed only once. The configuration always uses the ports 8080 and 8000.

    If git would track FILE, the secret goes into the directory relay-secrets beside it, which git ignores. A Redis
    password always goes there.
    """
    try:
        redis = None if redis_url is None else parse_redis_url(redis_url)
    except ValueError as error:
        raise ConfigError(f"--redis: {error}") from None
    path = Path(file)
    if path.suffix not in (".yaml", ".yml"):
        raise ConfigError(f"{file}: the file name must end in .yaml or .yml")
    replaces_sample = _is_unmodified_sample(path)
    if os.path.lexists(path) and not replaces_sample:
        raise ConfigError(f"{file} already exists; choose another name or remove it")

    secret = secrets.token_urlsafe(SECRET_BYTES)
    written = file
    if replaces_sample or _would_git_track(path):
        secret_file = _write_ignored_secret(path, secret)
        secret = f"{{file: {SECRETS_DIRECTORY}/{secret_file.name}}}"
        written = f"{file}, and its signing secret to {secret_file}, which git ignores"

    backend_key = PREFIX + secrets.token_urlsafe(KEY_BYTES)
    operator_key = PREFIX + secrets.token_urlsafe(KEY_BYTES)
    text = TEXT.format(
        name=path.name,
        data="./relay-data",
        secret=secret,
        backend_hash=hash_of(backend_key),
        operator_hash=hash_of(operator_key),
    )
    if redis is not None:
        text += _redis_sections(path, redis)
    if replaces_sample:
        path.unlink()
    _create_private_file(path, text)

    quoted = shlex.quote(file)
    click.echo(
        f"wrote {written}\n"
        f"  start the node   relay run --config={quoted}\n"
        f"  create a token   relay token create ann --config={quoted}\n"
        "  sign in with it  http://127.0.0.1:8080/, under “Token and realm”\n"
        "\n"
        "Save these API keys now. The file holds only their hashes.\n"
        f"  back end         {backend_key}\n"
        f"  operator         {operator_key}\n"
        "Your back end sends messages with the first. The second opens http://127.0.0.1:8080/console."
    )
    if redis is not None:
        click.echo(f"\nTo add a node, copy {file} and any {SECRETS_DIRECTORY} directory to another host.")
    for reason in check_ports(Config()):  # The file has the default addresses.
        click.echo(f"\nnote: before you start the node: {reason}", err=True)


def _redis_sections(config_path: Path, settings: dict[str, str | int]) -> str:
    """Return the ``store`` and ``redis`` sections as YAML, and write the password to a file of its own."""
    lines = ["", "store: {kind: redis}                # all nodes that have this file act as one server", "redis:"]
    for name, value in settings.items():
        if name == "password":
            password_file = _write_ignored_secret(config_path, str(value), "redis")
            lines.append(f"  password: {{file: {SECRETS_DIRECTORY}/{password_file.name}}}")
        else:
            lines.append(f"  {name}: {json.dumps(value)}")
    lines.append("  api: permitted                    # only a permission that names $raft opens the key-value store")
    return "\n".join(lines) + "\n"


def _is_unmodified_sample(path: Path) -> bool:
    if not path.is_file():
        return False
    content = path.read_bytes().replace(b"\r\n", b"\n")  # git may have converted the line endings.
    return hashlib.sha256(content).hexdigest() == SAMPLE_SHA256


def _would_git_track(path: Path) -> bool:
    """Return whether ``path`` is in a git working tree and is not ignored there."""
    path = path.resolve()
    if not any((directory / ".git").exists() for directory in path.parents):
        return False
    command = ["git", "check-ignore", "--quiet", "--", path.name]
    try:
        result = subprocess.run(command, cwd=path.parent, capture_output=True, timeout=GIT_TIMEOUT_S)
    except (OSError, subprocess.TimeoutExpired):
        return True  # Without an answer, keeping the secret apart is the safe choice.
    return result.returncode != 0


def _write_ignored_secret(config_path: Path, secret: str, purpose: str = "jwt") -> Path:
    """Write ``secret`` to a new file that git ignores, near the configuration, and return its path."""
    directory = config_path.parent / SECRETS_DIRECTORY
    directory.mkdir(mode=0o700, exist_ok=True)
    (directory / ".gitignore").write_text("*\n", "utf-8")

    # The name is unique, because another configuration may still use an earlier secret.
    path = directory / f"{purpose}-{secrets.token_hex(4)}"
    _create_private_file(path, f"{secret}\n")
    return path


def _create_private_file(path: Path, text: str) -> None:
    """Create a file that only its owner can read, because anyone who has the secret can create tokens."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
