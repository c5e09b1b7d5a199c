"""Runs every compatibility scenario against one node and reports the results.

python -m relay.test.interop five [--only WORD]     prints a table; exit status 1 if any scenario fails
"""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import itertools
import os
import ssl
import traceback
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from relay.bench.certificates import make_certificate
from relay.core.auth.passwords import hash_password
from relay.test.interop.compat import (
    with_cable,
    with_due,
    with_due_cluster,
    with_fabrica,
    with_go,
    with_majula,
    with_majula_api,
    with_teleport,
)
from relay.test.interop.compat.pipes import HOST
from relay.test.interop.compat.stage import API_KEY, LONG_TIMEOUT_S, SCENARIO_S, Row, Stage
from relay.test.interop.run import build, go
from relay.test.support.fixtures.token import SECRET
from relay.test.support.requirements import missing
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.settings import ALL_PERMISSIONS
from relay.util.ports import free_port

ROWS: Final = [
    *with_due.ROWS,
    *with_due_cluster.ROWS,
    *with_teleport.ROWS,
    *with_cable.ROWS,
    *with_fabrica.ROWS,
    *with_majula.ROWS,
    *with_majula_api.ROWS,
]
"""The rows for the first node that do not need Go."""
SECOND_ROWS: Final = [*with_due_cluster.GATE_ROWS, *with_majula_api.CLUSTER_ROWS]
"""The rows for the second node, which is a due gate and a cluster of one."""


@contextlib.contextmanager
def serving(second: bool = False) -> Iterator[NodeProcess]:
    """Run the node for ``ROWS``, or the one for ``SECOND_ROWS``."""
    user, password = with_teleport.PASSWORD
    password_hash = hash_password(password, os.urandom(16), n=1024).line()
    auth = {
        "order": ["static", "jwt", "anonymous"],
        "anonymous": {"names": True, "permissions": ALL_PERMISSIONS},
        "allow_anonymous": True,  # a gate's clients count as remote
        "static": [{"name": user, "password_scrypt": password_hash, "permissions": ALL_PERMISSIONS}],
        "jwt": [{"algorithms": ["HS256"], "secret": SECRET, "permissions": ALL_PERMISSIONS}],
        "janus": {"key": with_fabrica.ACCOUNT_KEY.decode(), "permissions": ALL_PERMISSIONS},
    }
    key = {"name": "back end", "hash": f"sha256${hashlib.sha256(API_KEY.encode()).hexdigest()}", "role": "operate"}
    node = NodeProcess(
        {"auth": auth, "api": {"keys": [key]}, "handlers": {"plugins": ["relay.test.interop.compat.plugin:Five"]}}
    )
    node.config["timing"] |= {"handshake_timeout_s": LONG_TIMEOUT_S, "heartbeat_s": LONG_TIMEOUT_S}
    node.config["limits"] = {"deadline_s_default": LONG_TIMEOUT_S}
    try:
        tls = dict(zip(("certificate", "key"), make_certificate(str(node.folder)), strict=True))
        if second:
            port = free_port()
            peers = [{"node": 1, "address": f"tcp:{HOST}:{port}"}]
            node.config["cluster"] = {"node": 1, "listen": f"tcp:{port}:interface={HOST}", "peers": peers}
            ways = [with_due.TCP, with_majula_api.HTTP, with_majula_api.SOCKETS[0]]
        else:
            ways = [*(row.way for row in ROWS), with_teleport.FOR_OTHERS]
        node.config["listeners"] += [way.listener(tls) for way in dict.fromkeys(ways) if way.listens]
        node.config["majula"] = with_majula.SECTION
        role = with_due_cluster.AS_GATE if second else with_due_cluster.AS_NODE
        node.config["due_cluster"] = with_due_cluster.section(role)
        yield node.start()
    finally:
        node.close()


def outcomes(node: NodeProcess, rows: list[Row]) -> Iterator[tuple[Row, str]]:
    """Yield each row with its problem, or with "". Rows run one at a time, because some of them broadcast."""
    certificate = str(node.folder / "certificate.pem")
    tls = ssl.create_default_context(cafile=certificate)

    async def play(row: Row) -> None:
        async with Stage(node.tcp, certificate, tls) as stage, asyncio.timeout(SCENARIO_S):
            await row.scenario(stage, row.way)

    with asyncio.Runner() as runner:
        for row in rows:
            try:
                runner.run(play(row))
            except Exception as error:  # noqa: BLE001  # whatever it is, it is this row's result
                yield row, _describe_error(error)
            else:
                yield row, ""


def _describe_error(error: BaseException) -> str:
    """Format an error with the scenario's lines from its traceback. For a timeout, use the lines that were waiting."""
    source = (error.__cause__ or error) if isinstance(error, TimeoutError) else error
    frames = traceback.extract_tb(source.__traceback__)
    places = [f"{Path(frame.filename).name}:{frame.lineno}: {frame.line}" for frame in frames]
    return "\n".join(f"    {text}" for text in (*(place for place in places if place.startswith("with_")), repr(error)))


def line(row: Row) -> str:
    """Format the columns that identify a row."""
    return f"{row.way.dialect:9} {row.way.transport:14} {row.way.variant:24} {row.feature:80}"


def table(only: str = "") -> int:
    """Run and print the rows whose line contains ``only``, and return the exit status."""
    compiler = go()
    every = *ROWS, *(with_go.ROWS if compiler is not None else ()), *SECOND_ROWS
    rows = [row for row in every if only in line(row)]
    wrong = 0
    if compiler is not None and any(row in with_go.ROWS for row in rows):
        build(compiler, "five")
    print(f"{'dialect':9} {'transport':14} {'variant':24} {'feature':80} right")
    for second, node_rows in itertools.groupby(rows, lambda row: row in SECOND_ROWS):
        with serving(second) as node:
            for row, problem in outcomes(node, list(node_rows)):
                print(line(row), f"NO\n{problem}" if problem else "yes", flush=True)
                wrong += bool(problem)
    for dialect, reason in with_go.NOT_TRIED.items():
        print(f"{dialect}: its Go client is not run: {reason}")
    if compiler is None:
        print(f"no rows with Go: {missing('go')}")
    print(f"{len(rows)} rows, {wrong} not right")
    return 1 if wrong or not rows else 0
