"""``relay init``: writes a starter configuration with a newly generated secret and API keys."""

from __future__ import annotations

import hashlib
import os
import re
import secrets
import shlex
import subprocess
from importlib.util import find_spec
from pathlib import Path
from typing import Final

import click
from twisted.internet.abstract import isIPv6Address

from relay.cli import _config_generator as generator
from relay.cli._config_generator import ApiKeys, Node
from relay.cli._retired import retired_defaults_option
from relay.cli.terminal import echo
from relay.config import Config
from relay.config._redis_url import parse_redis_url
from relay.errors import ConfigError
from relay.node.checks.preflight import check_ports
from relay.util import platforms
from relay.util.extras import install_hint

SECRETS_DIRECTORY: Final = "relay-secrets"
GIT_TIMEOUT_S: Final = 10
SAMPLE_SHA256: Final = "fb9e079f671b3e7d4a2b1e90b8796301733dc9de47b051a083f7e9f60502fbc0"
"""The digest of the repository's ``relay.yaml``. This command replaces no other file."""
LOCAL_NODES_MAX: Final = 9


@click.command()
@click.argument("file", type=click.Path(dir_okay=False), default="relay.yaml")
@click.option("--redis", "redis_url", metavar="URL", help="Keep all state in this Redis: redis://… or rediss://….")
@click.option("--host", "hosts", multiple=True, help="Set up a cluster with a node on this host; repeat for each node.")
@click.option(
    "--nodes",
    "node_count",
    type=click.IntRange(1, LOCAL_NODES_MAX),
    help="Set up a cluster with this many nodes on this machine.",
)
@retired_defaults_option
def init(file: str, redis_url: str | None, hosts: tuple[str, ...], node_count: int | None) -> None:
    """Write a starter configuration to FILE (by default relay.yaml), and print the next steps.

    The file contains a new secret for signing tokens. It also sets up two API keys, one for a back end and one for an
    operator, and a budget for each user. The keys are printed only once. Users may use the channel lobby and their own
    channels, and call hello.NAME; add what your application needs. The file always has the ports 8080 and 8000.

    All nodes of a cluster use the same file, and the command that starts each of them is printed.

    If git would track FILE, the secrets go into the directory relay-secrets beside it, which git ignores. A Redis
    password always goes there. A missing .gitignore is written if git would track relay-data.
    """
    if sum((redis_url is not None, bool(hosts), node_count is not None)) > 1:
        raise click.UsageError("give only one of --redis, --host and --nodes")
    peers = _nodes_on_this_machine(node_count) if node_count else _nodes_on_hosts(hosts)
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

    secret = generator.new_secret()
    written = file
    keeps_secrets_apart = replaces_sample or _would_git_track(path)
    if keeps_secrets_apart:
        secret_file = write_ignored_secret(path, secret)
        secret = reference_to(secret_file)
        written = f"{file}, and its signing secret to {secret_file}, which git ignores"

    keys = ApiKeys()
    sections = [
        generator.header(path.name),
        generator.node_sections(peers[0] if peers else Node()),
        generator.access_sections(secret, keys, is_cluster=bool(peers)),
        generator.BUDGET_SECTIONS,
    ]
    if redis is not None:
        sections.append(_redis_sections(path, redis))
    if peers:
        sections.append(_shared_cluster_section(path, peers, keeps_secrets_apart))
    if replaces_sample:
        path.unlink()
    create_private_file(path, "\n".join(sections))

    echo(f"wrote {written}")
    _keep_data_out_of_git(path.parent)
    _print_next_steps(file, peers, keys)
    if redis is not None:
        echo(f"\nTo add a node, copy {file} and any {SECRETS_DIRECTORY} directory to another host.", multiline=True)
        if find_spec("txredisapi") is None:
            echo(f"relay: Redis needs txredisapi; {install_hint('redis')}", err=True)
    if hosts:
        echo(
            f"\nCopy {file} and any {SECRETS_DIRECTORY} directory to every host, and keep them private.", multiline=True
        )
    warn_about_busy_ports()


def warn_about_busy_ports() -> None:
    """Print a note for each of the default ports, which generated files use, that is not available."""
    for reason in check_ports(Config()):
        echo(f"\nnote: before you start the node: {reason}", err=True, multiline=True)


def _nodes_on_hosts(hosts: tuple[str, ...]) -> list[Node]:
    for host in hosts:
        if not re.fullmatch(r"[\w.-]+", host) and not isIPv6Address(host):
            raise click.UsageError(f"--host {host!r}: give a host name or an IP address, without a port")
    if len(set(hosts)) < len(hosts):
        raise click.UsageError("give each --host once; for several nodes on this machine, use --nodes")
    return [Node(number=number, host=host) for number, host in enumerate(hosts, 1)]


def _nodes_on_this_machine(count: int) -> list[Node]:
    """Return nodes with consecutive ports. The first has the default ones, where the other commands look for a node."""
    default = Node()
    return [
        Node(
            number=index + 1,
            link_port=default.link_port + index,
            web_port=default.web_port + index,
            stream_port=default.stream_port + index,
            data=f"{default.data}/n{index + 1}",
        )
        for index in range(count)
    ]


def _redis_sections(config_path: Path, settings: dict[str, str | int]) -> str:
    """Return the ``store`` and ``redis`` sections, and write the password to a file of its own."""
    password = None
    if "password" in settings:
        password_file = write_ignored_secret(config_path, str(settings["password"]), "redis")
        password = reference_to(password_file)
    return generator.redis_sections(settings, password)


def _shared_cluster_section(config_path: Path, peers: list[Node], keeps_secret_apart: bool) -> str:
    """Return the first node's ``cluster`` section with a new secret, and a comment on how all nodes use it."""
    secret = generator.new_secret()
    if keeps_secret_apart:
        secret = reference_to(write_ignored_secret(config_path, secret, "cluster"))

    comment = "# All nodes use this file. It describes node 1, and the commands of the others override what differs:\n"
    for node in peers:
        comment += f"#   {_start_command(config_path.name, node, peers[0])}\n"
    return comment + generator.cluster_section(peers[0], peers, secret)


def _start_command(file: str, node: Node, first: Node) -> str:
    variables = [f"{name}={shlex.quote(value)}" for name, value in node.variables(first).items()]
    return " ".join([*variables, "relay run", f"--config={shlex.quote(file)}", *node.port_options(first)])


def _print_next_steps(file: str, peers: list[Node], keys: ApiKeys) -> None:
    quoted = shlex.quote(file)
    for node in peers:
        echo(f"  start node {node.number:<5} {_start_command(file, node, peers[0])}")
    if not peers:
        echo(f"  start the node   relay run --config={quoted}")
    echo(
        f"  create a token   relay token create ann --config={quoted}\n"
        "  sign in with it  http://127.0.0.1:8080/, under “More ways to sign in”",
        multiline=True,
    )
    print_api_keys(keys)


def print_api_keys(keys: ApiKeys) -> None:
    """Print the new API keys, which cannot be shown again."""
    echo(
        "\nSave these API keys now. The file holds only their hashes.\n"
        f"  back end         {keys.backend}\n"
        f"  operator         {keys.operator}\n"
        "Your back end sends messages with the first. The second opens http://127.0.0.1:8080/console.",
        multiline=True,
    )


def reference_to(secret_file: Path) -> str:
    """Return the YAML value that reads a secret from a file of ``write_ignored_secret``."""
    return f"{{file: {SECRETS_DIRECTORY}/{secret_file.name}}}"


def _is_unmodified_sample(path: Path) -> bool:
    if not path.is_file():
        return False
    content = path.read_bytes().replace(b"\r\n", b"\n")  # git may have converted the line endings.
    return hashlib.sha256(content).hexdigest() == SAMPLE_SHA256


def _keep_data_out_of_git(directory: Path) -> None:
    """Write a ``.gitignore``, or else a note, if git would track the data. The user's own file is never changed."""
    data = directory / Node().data
    if not _would_git_track(data, is_directory=True):
        return

    gitignore = directory / ".gitignore"
    if not os.path.lexists(gitignore):
        gitignore.write_text(f"{data.name}/\n", encoding="utf-8")
    else:
        echo(f"note: add {data.name}/ to your .gitignore, because the node keeps its data there", err=True)


def _would_git_track(path: Path, is_directory: bool = False) -> bool:
    """Return whether ``path`` is in a git working tree and is not ignored there."""
    path = path.resolve()
    if not any((directory / ".git").exists() for directory in path.parents):
        return False
    name = f"{path.name}/" if is_directory else path.name  # The directory may not exist yet.
    command = ["git", "check-ignore", "--quiet", "--", name]
    try:
        result = subprocess.run(command, cwd=path.parent, capture_output=True, timeout=GIT_TIMEOUT_S)
    except OSError, subprocess.TimeoutExpired:
        return True  # Without an answer, keeping the secret apart is the safe choice.
    return result.returncode != 0


def write_ignored_secret(config_path: Path, secret: str, purpose: str = "jwt", end: str = "\n") -> Path:
    """Write ``secret`` to a new file that git ignores, near the configuration, and return its path.

    Args:
        end: What follows the secret. Scripts use the shell's ``read``, which fails without a final newline.
    """
    directory = config_path.parent / SECRETS_DIRECTORY
    make_ignored_directory(directory)

    # The name is unique, because another configuration may still use an earlier secret.
    path = directory / f"{purpose}-{secrets.token_hex(4)}"
    create_private_file(path, secret + end)
    return path


def make_ignored_directory(directory: Path) -> None:
    """Create a private directory whose files git ignores, unless it exists."""
    directory.mkdir(mode=0o700, exist_ok=True)
    (directory / ".gitignore").write_text("*\n", "utf-8")


def create_private_file(path: Path, text: str) -> None:
    """Create a file that only its owner can read, because anyone who has the secret can create tokens."""
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL | platforms.O_BINARY, 0o600)
    with open(descriptor, "w", encoding="utf-8") as file:
        file.write(text)
