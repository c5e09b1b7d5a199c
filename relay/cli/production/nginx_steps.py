"""Describes the steps that prepare nginx's machine, and the one that leads Celery through nginx."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from relay.cli.production.site import Site

MAIN_FILE: Final = "/etc/nginx/nginx.conf"
WORKER_CONNECTIONS: Final = 16_000
"""The connections of each of nginx's workers. A client takes two, one of them to its node."""
WORKER_OPEN_FILES: Final = 20_000
DEFAULT_BUCKET_BYTES: Final = 64
"""The default of ``server_names_hash_bucket_size``, which is the processor's cache line."""
BUCKET_OVERHEAD_BYTES: Final = 18
"""What a bucket holds besides a name: two pointers, and the name's length."""


def nginx_steps(site: Site) -> Iterator[list[str]]:
    """Yield the steps that install nginx, raise its limits and get the first certificate.

    Each step is an instruction, followed by its commands. All of them are safe to repeat.
    """
    machine = "the host" if site.is_one_machine else f"the public address of {', '.join(site.nginx_hosts)}"
    yield [
        f"Point {site.name} at {machine}, open its ports 80 and 443, and run there as root:",
        "apt-get install nginx" if site.certificates else "apt-get install nginx python3-certbot-nginx",
    ]
    yield [
        f"On the same machine, raise nginx's limits to {WORKER_CONNECTIONS // 2:,} clients for each core. "
        "Higher ones stay as they are:",
        *_raise_client_limits(),
        *_make_room_for_name(site.name),
        "nginx -t && systemctl reload nginx",
    ]
    if site.certificates:
        yield [
            "On the same machine, install your certificate:",
            f"install -D -m 600 -t {site.certificates} fullchain.pem privkey.pem",
        ]
    else:
        yield [
            "On the same machine, get the first certificate. certbot then renews it by itself:",
            f"certbot certonly --nginx -d {site.name} --deploy-hook 'systemctl reload nginx'",
        ]


def celery_step(site: Site) -> list[str]:
    """Return the step that gives Celery's workers and senders their broker's URL."""
    return [
        "If you use Celery, set its broker's URL on every machine to this, with your own login and prefix:",
        f"relay-wss://USER:PASSWORD@{site.name}/PREFIX",
    ]


def _raise_client_limits() -> Iterator[str]:
    yield _raise_setting("worker_connections", WORKER_CONNECTIONS)
    # The directive overrides the unit's LimitNOFILE, so adding it could lower a limit that was raised there.
    unit_is_raised = "systemctl show nginx | grep -qE 'NOFILESoft=(infinity|[0-9]{5})'"
    add_directive = f"sed -i '1i worker_rlimit_nofile {WORKER_OPEN_FILES};' {MAIN_FILE}"
    yield f"{_is_set('worker_rlimit_nofile')} || {unit_is_raised} || {add_directive}"
    yield _raise_setting("worker_rlimit_nofile", WORKER_OPEN_FILES)


def _make_room_for_name(name: str) -> Iterator[str]:
    """Yield the commands without which nginx would refuse a long name, or none for a short one."""
    bucket_bytes = DEFAULT_BUCKET_BYTES
    while bucket_bytes < len(name) + BUCKET_OVERHEAD_BYTES:
        bucket_bytes *= 2
    if bucket_bytes > DEFAULT_BUCKET_BYTES:
        # certbot adds this setting to the main file unless it finds it there, and nginx refuses a duplicate.
        setting = "server_names_hash_bucket_size"
        yield f"{_is_set(setting)} || sed -i '/^http *{{/a {setting} {bucket_bytes};' {MAIN_FILE}"
        yield _raise_setting(setting, bucket_bytes)


def _is_set(setting: str) -> str:
    """Return a command that succeeds if any of nginx's files has ``setting``."""
    return f"grep -Rqs '^[^#]*{setting}' /etc/nginx"


def _raise_setting(setting: str, minimum: int) -> str:
    """Return a command that raises ``setting`` to ``minimum``, if the main file has a lower value."""
    return rf"perl -pi -e 's/^[^#]*{setting}\s+\K\d+/$& < {minimum} ? {minimum} : $&/e' {MAIN_FILE}"
