"""Describes the steps that lead from the generated files to a running site."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.cli._config_generator import Node
from relay.cli.production.secret_files import KEYS_DIRECTORY, SECRETS_DIRECTORY, SecretFiles
from relay.cli.production.site import ADMIN_PORT, DIRECTORY, Site

STAGING_DIRECTORY: Final = "/etc/relay-next"
"""Where a host unpacks and checks the project, so that a broken update cannot keep its node from restarting."""

Step = list[str]
"""An instruction, followed by its commands or files."""


def describe_steps(site: Site, secrets: SecretFiles) -> str:
    """Return the numbered steps."""
    steps = [*_prepare(site, secrets), *_start_nodes(site), *_start_nginx(site), *_use_site(site, secrets)]
    return "\n".join(f"{number}. " + "\n     ".join(step) for number, step in enumerate(steps, 1))


def _prepare(site: Site, secrets: SecretFiles) -> Iterator[Step]:
    if secrets.missing:
        yield ["Write production's value into each of these files. No node starts without them:", *secrets.missing]
    yield [f"Commit the directory {DIRECTORY}. Back up {SECRETS_DIRECTORY} and {KEYS_DIRECTORY}, which git ignores."]
    if not site.is_one_machine:
        links = f", and only the nodes port {Node().link_port}" if site.cluster is not None else ""
        yield [f"In the hosts' firewalls, let only nginx reach port {Node().web_port}{links}."]
    if site.uses_redis:
        yield ["Run Redis with a password, `appendonly yes` and `maxmemory-policy noeviction`."]
    package = "'.[redis]'" if site.uses_redis else "."
    yield [
        "On each host, run this as root in a clone of relay. Install your plugins' libraries with the same pip:",
        "apt-get install python3-venv python3-dev gcc libc6-dev curl",
        f"python3 -m venv /opt/relay && /opt/relay/bin/pip install --constraint constraints.txt {package}",
    ]


def _start_nodes(site: Site) -> Iterator[Step]:
    yield [
        "In the project's directory, run these in order. Each copies it to a host, and starts or restarts the node:",
        *(_install_command(node) for node in site.nodes if node.host not in site.joining),
    ]
    for node in site.nodes:
        if node.host in site.joining:
            yield [
                f"Start node {node.number}. This waits until it has joined:",
                _install_command(node),
            ]
            yield [
                f"Meanwhile, run these on the leader's host. Then give {node.host} and the others as --host:",
                f"/opt/relay/bin/relay raft member add {node.number} --token OPERATOR_KEY",
                f"/opt/relay/bin/relay raft member promote {node.number} --token OPERATOR_KEY",
            ]


def _install_command(node: Node) -> str:
    unpack = f"rm -rf {STAGING_DIRECTORY} && mkdir {STAGING_DIRECTORY} && cd {STAGING_DIRECTORY} && tar -xof -"
    remote = f"{unpack} && sh {DIRECTORY}/install.sh {node.number}"
    return f"tar -cf - -X {DIRECTORY}/exclude . | ssh root@{node.host} '{remote}'"


def _start_nginx(site: Site) -> Iterator[Step]:
    hosts = site.proxies or (site.nodes[0].host,)
    machine = "the host" if site.is_one_machine else f"the public address of {', '.join(hosts)}"
    instruction = f"Point {site.name} at {machine}, open its ports 80 and 443, and run there as root:"
    if site.certificates:
        yield [
            instruction,
            "apt-get install nginx",
            f"install -D -m 600 -t {site.certificates} fullchain.pem privkey.pem",
        ]
    else:
        certbot = f"certbot certonly --nginx -d {site.name} --deploy-hook 'systemctl reload nginx'"
        yield [instruction, "apt-get install nginx python3-certbot-nginx", certbot]

    remote = "cat > /etc/nginx/conf.d/relay.conf && nginx -t && systemctl reload nginx"
    yield [
        "In the project's directory, send nginx its file, and check the site:",
        *(f"ssh root@{host} '{remote}' < {DIRECTORY}/nginx.conf" for host in hosts),
        f"curl https://{site.name}/readyz",
    ]


def _use_site(site: Site, secrets: SecretFiles) -> Iterator[Step]:
    yield [
        f"Point clients at wss://{site.name}/ws, and your back end at https://{site.name}. These replace "
        "development's keys and secrets:",
        *(path for path in secrets.generated if not path.endswith("/cluster.secret")),
    ]
    yield [
        f"Forward the admin port, and open http://127.0.0.1:{ADMIN_PORT}/console with the operator's key:",
        f"ssh -N -L {ADMIN_PORT}:127.0.0.1:{ADMIN_PORT} root@{site.nodes[0].host}",
    ]
