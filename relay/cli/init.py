"""``relay init``: writes a starter configuration with a newly generated secret and API keys."""

from __future__ import annotations

import os
import secrets
import shlex
from pathlib import Path
from typing import Final

import click

from relay.admin.auth import KEY_BYTES, PREFIX, hash_of
from relay.config import Config
from relay.errors import ConfigError
from relay.node.checks.preflight import ports

SECRET_BYTES: Final = 32
TEXT: Final = """\
# A relay node: relay run --config={name}
# Validate this file with "relay config check {name}". See all settings with "relay config show {name}".

data: {data}                 # the data directory

listeners:                          # local only; for remote clients use tcp:8000 with tls
  - name: web                       # the demo app, HTTP and WebSocket
    address: tcp:8080:interface=127.0.0.1
    protocols: [http, websocket]
    # Pages from other origins, such as your front end's development server, must be listed:
    # websocket: {{origins: ["http://localhost:5173"]}}
  - name: stream                    # TCP clients
    address: tcp:8000:interface=127.0.0.1
    protocols: [relay]

auth:                               # every client needs a token: relay token create ann
  order: [jwt]
  jwt:
    - name: own
      algorithms: [HS256]
      secret: {secret}
      permissions:                  # for tokens that specify none
        publish: [lobby, "room.**", "user.{{user}}.**"]
        subscribe: [lobby, "room.**", "user.{{user}}.**"]
        presence: [lobby, "room.**"]
        push: ["**"]
        call: ["**"]
        register: ["hello.{{user}}"]

api:
  keys:                             # hashes of HTTP API keys; create another with: relay key api NAME
    - name: backend                 # may only publish, push, enqueue and call
      role: publish
      hash: {backend_hash}
    - name: operator                # may do everything, also in the console
      role: admin
      hash: {operator_hash}
      session_listeners: [stream]   # where the relay command may use it as --token

channels:
  - {{pattern: lobby, history: {{}}}}   # keep recent messages for later subscribers
"""


@click.command()
@click.argument("file", type=click.Path(dir_okay=False), default="relay.yaml")
def init(file: str) -> None:
    """Write a starter configuration to FILE (by default relay.yaml), and print the next steps.

    The file contains a new secret for signing tokens. It also sets up two API keys, one for a back end and one for an
    operator. The keys are printed only once. The configuration always uses the ports 8080 and 8000.
    """
    path = Path(file)
    if path.suffix not in (".yaml", ".yml"):
        raise ConfigError(f"{file}: the file name must end in .yaml or .yml")
    backend_key, operator_key = (PREFIX + secrets.token_urlsafe(KEY_BYTES) for _ in range(2))
    text = TEXT.format(
        name=path.name,
        data="./relay-data",
        secret=secrets.token_urlsafe(SECRET_BYTES),
        backend_hash=hash_of(backend_key),
        operator_hash=hash_of(operator_key),
    )
    try:
        # Anyone who can read the file can create tokens.
        descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600)
    except FileExistsError:
        raise ConfigError(f"{file} already exists; choose another name or remove it") from None
    with open(descriptor, "w", encoding="utf-8") as out:
        out.write(text)
    quoted = shlex.quote(file)
    click.echo(
        f"wrote {file}\n"
        f"  start the node   relay run --config={quoted}\n"
        f"  create a token   relay token create ann --config={quoted}\n"
        "  sign in with it  http://127.0.0.1:8080/, under “Token and realm”\n"
        "\n"
        "Save these API keys now. The file holds only their hashes.\n"
        f"  back end         {backend_key}\n"
        f"  operator         {operator_key}\n"
        "Your back end sends messages with the first. The second opens http://127.0.0.1:8080/console."
    )
    for reason in ports(Config()):  # The file has the default addresses.
        click.echo(f"\nnote: before you start the node: {reason}", err=True)
