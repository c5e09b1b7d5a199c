"""Starts the site that ``relay new`` writes, and the same application on FastAPI and on Crossbar.io."""

from __future__ import annotations

import contextlib
import functools
import json
import secrets
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import attrs
import credentials
import peers
import yaml
from deployments import LOCAL, PEER_PROGRAMS, ROOT, Deployment, Starter, on_uvicorn

from relay.bench.server import Server, temp_directory
from relay.util.ports import free_port
from relay.util.version import installed_version

USERS = 100
OPTIONS: dict[str, object] = {"json": False, "procedure": "hello.u0"}
"""Bodies are texts. The first user provides the procedure."""


@contextlib.contextmanager
def site_on_relay(source: Path = ROOT) -> Iterator[Deployment]:
    """Run a new site with other ports, more hourly bytes in a user's budget, and a procedure for each user."""
    command = ["env", f"PYTHONPATH={source}", sys.executable, "-m", "relay"]
    with temp_directory() as directory:
        subprocess.run([*command, "new", "site"], cwd=directory, check=True, stdout=subprocess.DEVNULL)
        site = directory / "site"
        config = yaml.safe_load((site / "relay.yaml").read_text())
        ports = {listener["name"]: free_port() for listener in config["listeners"]}
        for listener in config["listeners"]:
            listener["address"] = f"tcp:{ports[listener['name']]}:interface={LOCAL}"
        config["user_budget"]["bytes_per_hour_max"] = "4GiB"
        permissions = config["auth"]["jwt"][0]["permissions"]
        permissions["register"] = ["hello.{user}"]
        permissions["call"].append("hello.*")
        (site / "relay.yaml").write_text(json.dumps(config))

        secret = (site / config["auth"]["jwt"][0]["secret"]["file"]).read_text().strip()
        issue = functools.partial(credentials.hs256_token, secret)
        with Server([*command, "run"], {"ws": f"ws://{LOCAL}:{ports['web']}/ws"}, site) as server:
            yield Deployment("relay", installed_version(), [server], {"ws": "wamp"}, issue=issue, options=OPTIONS)


@contextlib.contextmanager
def site_on_fastapi() -> Iterator[Deployment]:
    """Run ``peers/site_fastapi.py``."""
    secret = secrets.token_hex(32)
    with on_uvicorn("FastAPI", "site_fastapi", "relay-json", "/ws", f"SITE_SECRET={secret}") as deployment:
        yield attrs.evolve(deployment, issue=functools.partial(credentials.hs256_token, secret), options=OPTIONS)


@contextlib.contextmanager
def site_on_crossbar() -> Iterator[Deployment]:
    """Run ``peers/site_crossbar.py`` inside the router, where it is cheapest. No topic has a history."""
    port = free_port()
    ticket = secrets.token_hex(32)
    principals = {user: {"ticket": ticket, "role": "user"} for user in credentials.user_names(USERS)}
    allowed = {"allow": dict.fromkeys(("call", "register", "publish", "subscribe"), True), "cache": True}
    permissions = [
        {"uri": "", "match": "prefix", **allowed},
        {"uri": "chat.say", "match": "exact", "disclose": {"caller": True}, **allowed},
    ]
    transport = {
        "type": "websocket",
        "endpoint": {"type": "tcp", "interface": LOCAL, "port": port},
        "serializers": ["json"],
        "auth": {"ticket": {"type": "static", "principals": principals}},
    }
    router = {
        "type": "router",
        "options": {"pythonpath": [str(PEER_PROGRAMS)]},
        "realms": [{"name": "realm1", "roles": [{"name": "user", "permissions": permissions}]}],
        "transports": [transport],
        "components": [{"type": "class", "classname": "site_crossbar.Chat", "realm": "realm1", "role": "user"}],
    }
    config = {"version": 2, "controller": {}, "workers": [router]}
    with peers.crossbar_server(config, {"ws": f"ws://{LOCAL}:{port}/ws"}) as server:
        version = peers.package("crossbar")
        yield Deployment("Crossbar.io", version, [server], {"ws": "wamp"}, issue=lambda user: ticket, options=OPTIONS)


STARTERS: dict[str, Starter] = {
    "relay-site": site_on_relay,
    "fastapi-site": site_on_fastapi,
    "crossbar-site": site_on_crossbar,
}
