"""``relay init``: writes a starter configuration with a newly generated secret."""

from __future__ import annotations

import os
import secrets
import shlex
from pathlib import Path
from typing import Final

import click

from relay.config import Config, Listener
from relay.errors import ConfigError
from relay.node.checks.preflight import free_port

SECRET_BYTES: Final = 32
TEXT: Final = """\
# A relay node: relay run --config={name}
# Validate this file with "relay config check {name}". See all settings with "relay config show {name}".

data: {data}                 # the data directory

listeners:                          # local only; for remote clients use tcp:{stream} with tls
  - name: web                       # the demo app, HTTP and WebSocket
    address: tcp:{web}:interface=127.0.0.1
    protocols: [http, websocket]
  - name: stream                    # TCP clients
    address: tcp:{stream}:interface=127.0.0.1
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

channels:
  - {{pattern: lobby, history: {{}}}}   # keep recent messages for later subscribers
"""


@click.command()
@click.argument("file", type=click.Path(dir_okay=False), default="relay.yaml")
def init(file: str) -> None:
    """Write a starter configuration with a new secret to FILE (by default relay.yaml), and print the next steps."""
    path = Path(file)
    if path.suffix not in (".yaml", ".yml"):
        raise ConfigError(f"{file}: the file name must end in .yaml or .yml")
    web, stream = (free_port(each) for each in _default_listeners())
    text = TEXT.format(
        name=path.name, data="./relay-data", web=web, stream=stream, secret=secrets.token_urlsafe(SECRET_BYTES)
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
        f"  sign in with it  http://127.0.0.1:{web}/, under “Token and realm”"
    )


def _default_listeners() -> tuple[Listener, Listener]:
    """Return the default web and stream listeners."""
    web, stream = Config().listeners
    return web, stream
