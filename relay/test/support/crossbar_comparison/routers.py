"""One configuration of Crossbar.io, and the processes that run it, either on Crossbar or through the import."""

import base64
import contextlib
import json
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from types import SimpleNamespace

from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.kdf.argon2 import Argon2id

from relay.compat.crossbar.importer import convert
from relay.dialects.challenge_auth import scram_keys
from relay.test.support.fixtures.crossbar import ACTIONS, endpoint, role, rule
from relay.test.support.servers.cluster_processes import ClusterProcesses
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.testing._process import responds_ok
from relay.util.ports import free_port

CROSSBAR = "crossbar==26.10.1"
TOPOLOGIES = ("one", "workers", "cluster", "redis")
TRANSPORTS = ("static", "dynamic", "unserved", "cookie", "rawsocket", "origins", "no_files", "any_site")
REALM = "shop"
PASSWORD = "the password of every user"
PARTNER = "https://partner.example"
SIGNING_KEY = Ed25519PrivateKey.from_private_bytes(bytes(range(32)))
PUBLIC_KEY = SIGNING_KEY.public_key().public_bytes_raw().hex()
SALTING = {"salt": "pepper", "iterations": 10, "keylen": 32}
SCRAM_SALT = bytes(range(16))
SCRAM_COSTS = {"iterations": 1, "memory": 8}
BODY_BYTES_MAX = 1000


def scram_password():
    kdf = Argon2id(
        salt=SCRAM_SALT, length=32, iterations=SCRAM_COSTS["iterations"], lanes=1, memory_cost=SCRAM_COSTS["memory"]
    )
    return base64.b64encode(kdf.derive(PASSWORD.encode())).rstrip(b"=")


def _static_logins():
    stored_key, server_key = scram_keys(scram_password())
    scram = {"kdf": "argon2id-13", "salt": SCRAM_SALT.hex(), **SCRAM_COSTS}
    scram |= {"stored-key": stored_key.hex(), "server-key": server_key.hex()}
    tickets = {"tina": "member", "monitor": "staff", "backend": "staff", "root": "trusted", "jude": "judged"}
    tickets |= {"victor": "victim"}
    cra_users = {
        "carl": {"secret": PASSWORD, "role": "member"},
        "sally": {"secret": PASSWORD, "role": "member", **SALTING},
    }
    return {
        "anonymous": {"type": "static", "role": "member"},
        "ticket": {
            "type": "static",
            "principals": {name: {"ticket": PASSWORD, "role": role} for name, role in tickets.items()},
        },
        "wampcra": {"type": "static", "users": cra_users},
        "cryptosign": {"type": "static", "principals": {"kim": {"authorized_keys": [PUBLIC_KEY], "role": "member"}}},
        "scram": {"type": "static", "principals": {"sam": {"role": "member", **scram}}},
    }


def _dynamic_logins(procedure):
    login = {"type": "dynamic", "authenticator": procedure, "authenticator-realm": REALM}
    return dict.fromkeys(("anonymous", "ticket", "wampcra", "cryptosign"), login)


def _bridge(kind, role="staff", **options):
    return {"type": kind, "realm": REALM, "role": f"{role}_bridge", "options": options}


def router_file(ports):
    """Return the ``config.json`` whose transports listen on ``ports``."""
    roles = [
        role("staff", rule("", "prefix", *ACTIONS)),
        role(
            "member",
            rule("app.", "prefix", *ACTIONS),
            rule("app.signed.", "prefix", *ACTIONS, disclose={"caller": True, "publisher": True}),
            rule("wamp.session.add_testament", "exact", "call"),
            rule("wamp.session.flush_testaments", "exact", "call"),
        ),
        role("victim"),
        {"name": "judged", "authorizer": "auth.authorize"},
    ]
    # Crossbar counts each bridge as a session. With roles of their own, a filter can leave them out.
    roles += [each | {"name": f"{each['name']}_bridge"} for each in roles]
    store = {"type": "memory", "event-history": [{"uri": "app.history", "limit": 10}]}
    logins = _static_logins()
    paths = {
        "ws": {"type": "websocket", "auth": logins},
        "publish": _bridge("publisher", post_body_limit=BODY_BYTES_MAX),
        "call": _bridge("caller"),
        "member-publish": _bridge("publisher", "member"),
        "member-call": _bridge("caller", "member"),
        "judged-publish": _bridge("publisher", "judged"),
        "signed": _bridge("publisher", key="till", secret=PASSWORD),
        "remote": _bridge("publisher", require_ip=["192.0.2.0/24"]),
        "secure": _bridge("publisher", require_tls=True),
    }
    partner = {"allowed_origins": [f"{PARTNER}:443"]}
    transports = {
        "static": {"type": "web", "paths": paths},
        "dynamic": {"type": "websocket", "auth": _dynamic_logins("auth.authenticate")},
        "unserved": {"type": "websocket", "auth": _dynamic_logins("auth.absent")},
        "cookie": {"type": "websocket", "auth": logins | {"cookie": {}}, "cookie": {"store": {"type": "memory"}}},
        "rawsocket": {"type": "rawsocket", "auth": logins},
        "origins": {"type": "websocket", "options": partner},
        "no_files": {"type": "websocket", "options": partner | {"allow_null_origin": False}},
        "any_site": {"type": "websocket", "options": {"allow_null_origin": False}},
    }
    router = {
        "type": "router",
        "realms": [{"name": REALM, "roles": roles, "store": store}],
        "transports": [transports[name] | {"endpoint": endpoint(ports[name])} for name in TRANSPORTS],
    }
    return {"version": 2, "workers": [router]}


def _write_router_file(folder):
    ports = {name: free_port() for name in TRANSPORTS}
    (folder / "config.json").write_text(json.dumps(router_file(ports)))
    return ports


class CrossbarProcess(ServerProcess):
    wait_s = 180.0


@contextlib.contextmanager
def running_crossbar(program):
    """Run Crossbar, and yield the ports for the service's clients (``near``) and for the others (``far``)."""
    with contextlib.closing(CrossbarProcess("crossbar")) as server:
        ports = _write_router_file(server.folder)
        command = [str(program), "start", "--cbdir", str(server.folder)]
        try:
            server.launch(command, lambda: all(map(is_listening, ports.values())))
            yield SimpleNamespace(near=ports, far=ports)
        finally:
            server.stop()  # This also ends its worker, which a kill would leave behind.


@contextlib.contextmanager
def running_relay(topology):
    """Run the imported file like ``running_crossbar``. If there are several nodes, ``far`` is another one."""
    with contextlib.ExitStack() as cleanup:
        nodes = _create_nodes(topology, cleanup)
        ports = []
        for node in nodes:
            cleanup.callback(node.close)
            ports.append(_write_router_file(node.folder))
            settings, _ = convert(str(node.folder / "config.json"))
            node.config |= settings | {"listeners": [*node.config["listeners"], *settings["listeners"]]}
        _start_together(nodes)
        yield SimpleNamespace(near=ports[0], far=ports[-1])


def _create_nodes(topology, cleanup):
    if topology == "cluster":
        return list(ClusterProcesses(cluster={"profile": "wan"}).nodes.values())
    if topology == "redis":
        redis = cleanup.enter_context(contextlib.closing(RedisProcess()))
        redis.start()
        return [NodeProcess({"redis": {"address": redis.address}, "store": {"kind": "redis"}}) for _ in range(2)]
    return [NodeProcess({"workers": 2} if topology == "workers" else {})]


def _start_together(nodes):
    """Start the nodes, and wait until they report no problem, such as a cluster that is still being founded."""
    with ThreadPoolExecutor() as pool:
        list(pool.map(NodeProcess.start, nodes))
    for node in nodes:
        node.wait_until(partial(responds_ok, node.web, "/readyz"))
