"""Describes the steps that lead from the generated files to a running site."""

from __future__ import annotations

import sys
from collections.abc import Iterator

from relay.cli._config_generator import Node
from relay.cli.production.nginx_steps import celery_step, nginx_steps
from relay.cli.production.nodes import Operator
from relay.cli.production.secret_files import KEYS_DIRECTORY, SECRETS_DIRECTORY, SecretFiles
from relay.cli.production.site import ADMIN_PORT, DIRECTORY, Site

Step = list[str]
"""An instruction, followed by its commands or files."""


def describe_steps(site: Site, previous: Site, secrets: SecretFiles, operator: Operator) -> str:
    """Return the numbered steps. ``previous`` is the site of the last run."""
    steps = [
        *_drop_hosts(site, previous, operator),
        *_announce_replacement(site, previous),
        *_prepare(site, secrets),
        *nginx_steps(site),
        *_deploy(site),
        *_use_site(site, secrets),
    ]
    return "\n".join(f"{number}. " + "\n     ".join(step) for number, step in enumerate(steps, 1))


def _drop_hosts(site: Site, previous: Site, operator: Operator) -> Iterator[Step]:
    """Yield the steps for the hosts that this run has left out, other than those that are replaced."""
    hosts = {node.host for node in site.nodes}
    is_replacing = site.replacements != previous.replacements and site.replacements
    dropped = [] if is_replacing or not previous.name else [node for node in previous.nodes if node.host not in hosts]
    has_voters = site.cluster is not None and previous.cluster is not None
    for node in dropped:
        if has_voters:
            yield [
                f"First take {node.host} out of the cluster, and repeat this until it succeeds. The hosts refuse the "
                "new files until then. If you have left it out by mistake, list it again:",
                _as_operator(site, operator, f"cluster remove --node {node.number}"),
            ]
        if previous.hosts:
            yield [f"If {node.host} still runs its node, stop that there as root:", "systemctl disable --now relay"]


def _as_operator(site: Site, operator: Operator, command: str) -> str:
    """Return a line that runs a ``relay`` command on the first host, with the operator's key."""
    remote = f"RELAY_TOKEN=$(cat) /opt/relay/bin/relay {command}{operator.url_option}"
    return f"ssh {site.ssh_destination(site.nodes[0].host)} '{remote}' < {operator.key_file}"


def _announce_replacement(site: Site, previous: Site) -> Iterator[Step]:
    if site.replacements and (site.replacements, site.cluster) != (previous.replacements, previous.cluster):
        host = site.replacements[-1]
        nginx = "It takes over nginx" if host in site.nginx_hosts else "Skip the steps for nginx"
        yield [f"Prepare only {host}, with nothing in /var/lib/relay, and admit it in the others' firewalls. {nginx}."]


def _prepare(site: Site, secrets: SecretFiles) -> Iterator[Step]:
    if secrets.missing:
        yield ["Write production's value into each of these files. No node starts without them:", *secrets.missing]
    yield [f"Commit the directory {DIRECTORY}. Back up {SECRETS_DIRECTORY} and {KEYS_DIRECTORY}, which git ignores."]
    if not site.is_one_machine:
        links = f", and only the nodes port {Node().link_port}" if site.cluster is not None else ""
        yield [f"In the hosts' firewalls, let only nginx reach port {Node().web_port}{links}."]
    if site.uses_redis:
        yield ["Run Redis with a password, `appendonly yes`, `appendfsync always` and `maxmemory-policy noeviction`."]
    package = "'.[redis]'" if site.uses_redis else "."
    # The project was developed on this version. A host's own python3 is often too old for relay.
    python = f"{sys.version_info.major}.{sys.version_info.minor}"
    yield [f"Give each host Python {python}, with venv and its headers, outside /root and /home, which the unit hides."]
    yield [
        "On each host, run this as root in a clone of relay. Install your plugins' libraries with the same pip:",
        "apt-get install gcc libc6-dev curl",
        f"python{python} -m venv /opt/relay && /opt/relay/bin/pip install --constraint constraints.txt {package}",
    ]


def _deploy(site: Site) -> Iterator[Step]:
    script = f"sh {DIRECTORY}/deploy.sh"
    if not site.joining:
        yield [
            "In the project's directory, start or update the nodes in turn, send nginx its file, and check the site:",
            script,
            f"curl https://{site.name}/readyz",
        ]
        return
    hosts = " ".join(f"--host {node.host}" for node in site.nodes)
    joining = ", ".join(site.joining)
    yield [f"In the project's directory, start {joining}, and let it vote. No other node restarts:", script]
    yield [
        "Then list the hosts that stay, and update them before any of them restarts:",
        f"relay production {hosts} && {script}",
    ]


def _use_site(site: Site, secrets: SecretFiles) -> Iterator[Step]:
    yield [
        f"Point clients at wss://{site.name}/ws, and your back end at https://{site.name}. These replace "
        "development's keys and secrets:",
        *(path for path in secrets.generated if not path.endswith("/cluster.secret")),
    ]
    yield celery_step(site)
    yield [
        f"Forward the admin port, and open http://127.0.0.1:{ADMIN_PORT}/console with the operator's key:",
        f"ssh -N -L {ADMIN_PORT}:127.0.0.1:{ADMIN_PORT} {site.ssh_destination(site.nodes[0].host)}",
    ]
