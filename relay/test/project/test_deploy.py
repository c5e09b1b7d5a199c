"""Checks the Dockerfile, the Compose files and the Helm chart, as far as that is possible without containers."""

import json
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import tomllib
import urllib.error
from base64 import b64decode
from collections import defaultdict
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import yaml
from twisted.trial.unittest import SynchronousTestCase

from relay.admin.auth import hash_of
from relay.cli.config_check import examine
from relay.cli.main import cli
from relay.config import Listener
from relay.config.loader.load import load
from relay.protocols.listener import shared_socket
from relay.test.support.deployment import COMPOSE, HELM, RELAY, run_relay, status_of
from relay.test.support.paths import DEPLOY, DOCS, ROOT
from relay.test.support.polling import wait_until
from relay.test.support.releases import RELEASES, sources_of
from relay.test.support.requirements import require
from relay.test.support.servers.conda import conda_prefix
from relay.test.support.servers.kubernetes import KubernetesApiServer
from relay.test.support.servers.node_process import NodeProcess
from relay.test.support.servers.redis_process import RedisProcess
from relay.test.support.servers.registry_servers import EtcdServer
from relay.util.ports import free_port

CHART = DEPLOY / "helm" / "relay"
DOCKER = DEPLOY / "docker"
CONFIG_PATH = "/etc/relay/relay.yaml"
NAMESPACE = "chat"
TERMINATED_DURING_IMPORTS = """
import signal, sys
from relay.cli.main import run

def terminate(event, arguments):
    if event == "import" and arguments[0] == "twisted.scripts.twistd":
        signal.raise_signal(signal.SIGTERM)

sys.addaudithook(terminate)
sys.exit(run(["run", "--config=missing.yaml"]))
"""


class DeployCase(SynchronousTestCase):
    """Creates secrets as the manual says."""

    def setUp(self):
        require("checkout")
        self.folder = Path(tempfile.mkdtemp(prefix="relay-deploy-"))
        self.addCleanup(shutil.rmtree, self.folder)
        self.secrets_file = self.folder / "secrets.env"
        printed = self.output(sys.executable, DEPLOY / "make_secrets.py", self.secrets_file)
        self.backend, self.operator = re.findall(r"relay_[\w-]{43}", printed)
        self.secrets = dict(line.split("=", 1) for line in self.secrets_file.read_text().splitlines())

    def output(self, *command):
        result = subprocess.run(command, capture_output=True, text=True, timeout=120)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        return result.stdout

    def checked(self, text, environment):
        """Check a container's configuration as ``relay config check`` does, and return it."""
        file = self.folder / "checked.yaml"
        file.write_text(text.replace("/var/lib/relay", str(self.folder)))
        self.assertEqual(examine(str(file), environment)[0], [])
        config = load(str(file), environment)
        self.assertEqual(
            [(key.role, key.hash) for key in config.api.keys],
            [("publish", hash_of(self.backend)), ("admin", hash_of(self.operator))],
        )
        return config

    def started(self, server):
        self.addCleanup(server.close)
        server.start()
        return server

    def node(self, text, arguments, environment, cluster_port=0, command=(RELAY,)):
        """Prepare a node that runs as its container would, but on free loopback ports and in its own directory."""
        node = NodeProcess()
        self.addCleanup(node.close)
        node.admin = free_port()
        for inside, port in ((8080, node.web), (8000, node.stream), (9080, node.admin), (7400, cluster_port)):
            text = re.sub(rf"tcp6?:{inside}$", f"tcp:{port}:interface=127.0.0.1", text, flags=re.MULTILINE)
        node.config = yaml.safe_load(text.replace("/var/lib/relay", str(node.folder)))
        node.environment = environment
        node.inside = lambda _: [
            *command,
            *(argument.replace(CONFIG_PATH, str(node.file)) for argument in arguments),
        ]
        return node

    def assert_nodes_share_history(self, first, second):
        """Start two nodes in turn, and check that the second has what was published before it started."""
        first.start()
        backend = {"Authorization": f"Bearer {self.backend}"}
        self.assertEqual(status_of(first.web, "/api/v1/publish/room.1", backend, b"shared"), 200)

        second.start()
        login = ("--url", second.tcp, "--token", self.operator)
        result = run_relay("subscribe", "room.1", "--last=1", "--count=1", *login)
        self.assertIn("shared", result.stdout, result.stderr)

        result = run_relay("cluster", "status", "--wait=60", *login)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        for node in (first, second):
            self.assertIn(node.environment["RELAY_NODE_NAME"], result.stdout)
            self.addCleanup(node.kill)  # An orderly stop would wait for a load balancer.


def ports_of(config):
    return {int(listener.address.partition(":")[2]) for listener in config.listeners}


def environment_of(service):
    return {name: value.replace("$$", "$") for name, value in service["environment"].items()}


class DockerTests(DeployCase):
    def services(self, name):
        """Return the services of a Compose file, as Compose resolves them."""
        shutil.copy(DOCKER / name, self.folder)
        compose = conda_prefix(COMPOSE) / "bin" / "docker-compose"
        project = json.loads(self.output(compose, "-f", self.folder / name, "config", "--format=json"))
        (self.network,) = project["networks"]["default"]["ipam"]["config"]
        return project["services"]

    def config_of(self, service):
        """Return the configuration that a service's container would load."""
        (mount,) = [volume for volume in service["volumes"] if volume["target"] == CONFIG_PATH]
        config = self.checked((DOCKER / Path(mount["source"]).name).read_text(), environment_of(service))
        self.assertEqual({port["target"] for port in service["ports"]}, ports_of(config))
        self.assertEqual({port["host_ip"] for port in service["ports"]}, {"127.0.0.1"})
        self.assertEqual(config.listeners[0].proxies.trusted, (self.network["gateway"],))
        self.assertEqual((service["stop_grace_period"], config.timing.stop_max_s), ("1m0s", 55))
        self.assertTrue((ROOT / service["build"]["dockerfile"]).is_file())
        return config

    def test_secrets_are_private_and_never_overwritten(self):
        before = self.secrets_file.read_text()
        again = subprocess.run([sys.executable, DEPLOY / "make_secrets.py", self.secrets_file], capture_output=True)
        self.assertIn(b"already exists", again.stderr)
        self.assertEqual((self.secrets_file.read_text(), self.secrets_file.stat().st_mode & 0o777), (before, 0o600))

    def test_single_node_has_no_cluster_section(self):
        (service,) = self.services("compose.yaml").values()
        self.assertIsNone(self.config_of(service).cluster)

    def test_three_nodes(self):
        """Each node has its own number, volume and host ports, and the peers' addresses name the right services."""
        services = self.services("compose.cluster.yaml")
        for name, service in services.items():
            cluster = self.config_of(service).cluster
            addresses = {peer.node: peer.address for peer in cluster.peers}
            self.assertEqual((len(addresses), addresses[cluster.node]), (3, f"tcp:{name}:7400"))
            self.assertEqual((cluster.listen, str(cluster.secret)), ("tcp:7400", self.secrets["CLUSTER_SECRET"]))
        volumes = {
            volume["source"] for one in services.values() for volume in one["volumes"] if volume["type"] == "volume"
        }
        published = {port["published"] for one in services.values() for port in one["ports"]}
        self.assertEqual((len(volumes), len(published)), (3, 9))

    def start_valkey(self, service):
        """Run the command of the Redis service on a free loopback port."""
        valkey = RedisProcess(valkey=True)
        self.addCleanup(valkey.close)
        *shell, script = service["command"]
        script = script.replace("$$", "$") + f" --bind 127.0.0.1 --port {valkey.port}"
        environment = environment_of(service) | {"PATH": f"{Path(valkey.program).parent}:/bin"}
        valkey.launch([*shell, script], lambda: valkey.ask("PING"), environment)
        return valkey

    def test_redis_is_private(self):
        service = self.services("compose.redis.yaml")["redis"]
        self.assertNotIn("ports", service)
        self.assertIn(b"NOAUTH", self.start_valkey(service).ask("PING"))

    def test_two_nodes_share_redis(self):
        services = self.services("compose.redis.yaml")
        valkey = self.start_valkey(services.pop("redis"))
        text = (DOCKER / "relay.yaml").read_text()
        nodes = []
        for service in services.values():
            self.assertEqual(self.config_of(service).redis.address, "tcp:redis:6379")
            self.assertEqual(service["build"]["args"]["EXTRAS"], "redis")
            environment = environment_of(service) | {"RELAY_REDIS__ADDRESS": valkey.address}
            nodes.append(self.node(text, ["run", f"--config={CONFIG_PATH}"], environment))
        self.assert_nodes_share_history(*nodes)

    def test_image_starts_node_with_banner(self):
        text = (DOCKER / "Dockerfile").read_text()
        entry_point, (name, *options) = map(json.loads, re.findall(r"^(?:ENTRYPOINT|CMD) (.*)", text, re.MULTILINE))
        self.assertEqual((entry_point, options), (["tini", "-s", "--", "relay"], [f"--config={CONFIG_PATH}"]))
        self.assertIsNotNone(cli.get_command(None, name))
        exposed = set(map(int, re.search(r"^EXPOSE (.*)", text, re.MULTILINE)[1].split()))
        self.assertLessEqual(ports_of(self.checked((DOCKER / "relay.yaml").read_text(), self.secrets)), exposed)

    def test_first_process_obeys_sigterm_while_it_starts(self):
        require("namespaces")
        command = ["unshare", "--pid", "--fork", sys.executable, "-c", TERMINATED_DURING_IMPORTS]
        result = subprocess.run(command, cwd=self.folder, capture_output=True, timeout=120)
        self.assertEqual(result.returncode, 143, result.stderr)

    def test_extras_match_manual(self):
        """The build argument becomes a pip requirement, and the manual lists the extras that a node can use."""
        requirement = re.search(r"pip wheel .* (\S+)$", (DOCKER / "Dockerfile").read_text(), re.MULTILINE)[1]
        for extras, suffix in (("", ""), ("redis,grpc", "[redis,grpc]")):
            expanded = self.output("sh", "-c", f"EXTRAS={extras}; echo {requirement}")
            self.assertEqual(expanded, f"/usr/src/relay{suffix}\n")
        row = re.search(r"^\| `EXTRAS` .*", (DOCS / "deployment" / "docker.md").read_text(), re.MULTILINE)[0]
        defined = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["optional-dependencies"]
        not_for_nodes = {"test", "fuzz", "celery", "channels", "async-backend"}
        self.assertEqual(set(re.findall(r"`([a-z-]+)`", row)), defined.keys() - not_for_nodes)

    def test_build_context_is_an_allowlist(self):
        first, *rules = re.findall(r"^[^#\n].*", (ROOT / ".dockerignore").read_text(), re.MULTILINE)
        self.assertEqual(first, "*")
        self.assertEqual([rule for rule in rules if rule.startswith("!") and not (ROOT / rule[1:]).exists()], [])


class ChartCase(DeployCase):
    def helm(self, *command, chart=CHART, **values):
        """Run helm on the chart with the required values, and return the completed process."""
        file = self.folder / "values.yaml"
        file.write_text(json.dumps({"image": {"repository": "relay"}, "secrets": self.secrets, **values}))
        helm = conda_prefix(HELM) / "bin" / "helm"
        arguments = [helm, *command, chart, f"--namespace={NAMESPACE}", f"--values={file}"]
        return subprocess.run(arguments, capture_output=True, text=True, timeout=120)

    def render(self, **values):
        """Return the chart's objects by kind and name."""
        result = self.helm("template", "relay", **values)
        self.assertEqual(result.returncode, 0, result.stderr)
        return {
            (manifest["kind"], manifest["metadata"]["name"]): manifest
            for manifest in yaml.safe_load_all(result.stdout)
            if manifest
        }

    def pods(self, objects):
        """Return each pod's DNS name, with its container and environment, as Kubernetes would derive them."""
        spec = objects["StatefulSet", "relay"]["spec"]
        (container,) = spec["template"]["spec"]["containers"]
        secret = objects["Secret", container["envFrom"][0]["secretRef"]["name"]]["data"]
        pods = {}
        for ordinal in range(spec["ordinals"]["start"], spec["ordinals"]["start"] + spec["replicas"]):
            fields = {"metadata.labels['apps.kubernetes.io/pod-index']": str(ordinal)}
            environment = {name: b64decode(value).decode() for name, value in secret.items()}
            for variable in container["env"] or ():
                value = variable.get("value") or fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
                environment[variable["name"]] = value
            pods[f"relay-{ordinal}.{spec['serviceName']}.{NAMESPACE}.svc"] = container, environment
        return pods


def config_text(objects):
    return objects["ConfigMap", "relay"]["data"]["relay.yaml"]


def redis_values():
    """Return the manual's values for running on Redis."""
    manual = (DOCS / "deployment" / "kubernetes.md").read_text()
    return yaml.safe_load(re.search(r"```yaml\n(redis:.*?)```", manual, re.DOTALL)[1])


class ChartTests(ChartCase):
    def test_chart_passes_helm_lint(self):
        result = self.helm("lint", "--strict")
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

    def test_default_image_tag_is_the_version(self):
        version = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["version"]
        self.assertEqual(yaml.safe_load((CHART / "Chart.yaml").read_text())["appVersion"], version)

    def test_image_tag_may_be_a_number(self):
        objects = self.render(image={"repository": "relay", "tag": 20261229})
        (container,) = objects["StatefulSet", "relay"]["spec"]["template"]["spec"]["containers"]
        self.assertEqual(container["image"], "relay:20261229")

    def test_nodes_find_each_other_before_they_are_ready(self):
        objects = self.render(replicas=5)
        spec = objects["StatefulSet", "relay"]["spec"]
        headless = objects["Service", spec["serviceName"]]["spec"]
        self.assertEqual((headless["clusterIP"], headless["publishNotReadyAddresses"]), ("None", True))
        self.assertEqual(spec["podManagementPolicy"], "Parallel")
        self.assertEqual(objects["PodDisruptionBudget", "relay"]["spec"]["maxUnavailable"], 1)
        for host, (container, environment) in self.pods(objects).items():
            config = self.checked(config_text(objects), environment)
            addresses = {peer.node: peer.address for peer in config.cluster.peers}
            self.assertEqual((len(addresses), addresses[config.cluster.node]), (5, f"tcp:{host}:7400"))
            self.assertEqual({port["containerPort"] for port in container["ports"]}, ports_of(config) | {7400})
            self.assertGreater(spec["minReadySeconds"], config.cluster.unready_after_s)
            self.assertFalse(config.cluster.startup_grace)
            self.assertEqual((config.cluster.listen, config.listeners[0].address), ("tcp6:7400", "tcp6:8080"))

    def test_tcp6_listener_of_workers_accepts_both_families(self):
        require("ipv6")
        with shared_socket(Listener(address="tcp6:0")) as listening:
            for host in ("127.0.0.1", "::1"):
                socket.create_connection((host, listening.getsockname()[1]), timeout=30).close()

    def test_new_pods_join_without_a_vote_or_a_rollout(self):
        objects = self.render(replicas=5, currentVoters=[1, 2, 3])
        peers = yaml.safe_load(config_text(objects))["cluster"]["peers"]
        self.assertEqual([peer["node"] for peer in peers if not peer["voter"]], [4, 5])
        self.assertEqual(objects["StatefulSet", "relay"]["spec"]["updateStrategy"]["type"], "OnDelete")

    def test_single_node_with_values_from_the_manual(self):
        sample = re.search(r"```yaml\n(.*?)```", (DOCS / "deployment" / "kubernetes.md").read_text(), re.DOTALL)[1]
        values = yaml.safe_load(sample) | {"replicas": 1}
        values["config"]["limits"] = {"frame_bytes_max": 1_048_576}  # Helm is prone to write this as 1.048576e+06.
        objects = self.render(**values)
        ((_, environment),) = self.pods(objects).values()
        config = self.checked(config_text(objects), environment)
        self.assertEqual((config.cluster, config.limits.frame_bytes_max), (None, 1_048_576))
        self.assertEqual(config.listeners[0].websocket.origins, ("https://app.example.org",))
        self.assertNotIn(("PodDisruptionBudget", "relay"), objects)

    def stop_deadline_s(self, **values):
        """Return the deadline in the pods' environment, and the one in their shared file."""
        objects = self.render(**values)
        [container] = objects["StatefulSet", "relay"]["spec"]["template"]["spec"]["containers"]
        variables = {variable["name"]: variable.get("value") for variable in container["env"]}
        timing = yaml.safe_load(config_text(objects)).get("timing", {})
        return variables.get("RELAY_TIMING__STOP_MAX_S"), timing.get("stop_max_s")

    def test_stop_deadline_is_within_the_grace_period(self):
        for grace_s, deadline_s in ((60, 55), (300, 295), (10, 9)):
            self.assertEqual(self.stop_deadline_s(terminationGracePeriodSeconds=grace_s), (str(deadline_s), None))

    def test_image_with_any_tag_gets_the_stop_deadline(self):
        self.assertEqual(self.stop_deadline_s(image={"repository": "relay", "tag": "shop-7"}), ("55", None))

    def test_stopped_cluster_has_no_pods_and_keeps_its_peers(self):
        objects = self.render(stopped=True)
        self.assertEqual(objects["StatefulSet", "relay"]["spec"]["replicas"], 0)
        self.assertEqual(config_text(objects), config_text(self.render()))

    def test_configured_stop_deadline_is_kept(self):
        self.assertEqual(self.stop_deadline_s(config={"timing": {"stop_max_s": 20}}), (None, 20))

    def memory_budget(self, **values):
        config = yaml.safe_load(config_text(self.render(**values)))
        return config.get("limits", {}).get("buffer_bytes_max")

    def test_memory_budget_is_a_quarter_of_the_request(self):
        for request, budget in (("512Mi", 2**27), ("1.5Gi", 3 * 2**27), ("2G", 500_000_000), (2**32, 2**30)):
            self.assertEqual(self.memory_budget(resources={"requests": {"memory": request}}), budget)

    def test_memory_limit_leaves_the_budget_to_the_node(self):
        self.assertIsNone(self.memory_budget(resources={"limits": {"memory": "2Gi"}}))

    def test_pod_without_resources_has_no_budget(self):
        self.assertIsNone(self.memory_budget(resources=None))

    def test_configured_memory_budget_is_kept(self):
        self.assertEqual(self.memory_budget(config={"limits": {"buffer_bytes_max": "1GB"}}), "1GB")

    def test_existing_secret_replaces_generated_one(self):
        objects = self.render(secrets={}, existingSecret="mine")
        (container,) = objects["StatefulSet", "relay"]["spec"]["template"]["spec"]["containers"]
        self.assertEqual(container["envFrom"], [{"secretRef": {"name": "mine"}}])
        self.assertNotIn(("Secret", "relay"), objects)

    def test_invalid_values_are_rejected(self):
        for values, message in (
            ({"image": {}}, "set image.repository"),
            ({"secrets": {}}, "set either existingSecret or secrets"),
            ({"existingSecret": "both"}, "set either existingSecret or secrets"),
            ({"replicas": 2}, "replicas"),
            ({"resources": {"requests": {"memory": "1GB"}}}, "expected a quantity such as 512Mi"),
            ({"nodes": [1, 2]}, "one number for each"),
            ({"listeners": {"admin": {"address": "tcp:1"}}}, "listeners.admin.address is set by the chart"),
            ({"config": {"cluster": {"listen": "tcp:1"}}}, "config.cluster.listen is set by the chart"),
            ({"autoscaling": {"enabled": True}}, "autoscaling needs redis.address"),
            ({"image": {"repository": "relay", "tag": 12345678901234567890}}, "put image.tag in quotes"),
            ({"config": {"store": {"kind": "redis"}}}, "set the value redis.address"),
            ({"config": {"listeners": []}}, "config.listeners is set by the chart"),
        ):
            result = self.helm("template", "relay", **values)
            self.assertNotEqual(result.returncode, 0, values)
            self.assertIn(message, result.stderr)


class ApiServerTests(ChartCase):
    def create(self, manifest):
        """Submit an object as a dry run, with unknown fields as errors. Return why it was rejected, or ""."""
        version = manifest["apiVersion"]
        group = "apis" if "/" in version else "api"
        path = f"/{group}/{version}/namespaces/{NAMESPACE}/{manifest['kind'].lower()}s"
        try:
            self.api.ask("POST", f"{path}?dryRun=All&fieldValidation=Strict", manifest)
        except urllib.error.HTTPError as error:
            with error:
                return error.read().decode()
        return ""

    def test_objects_are_accepted(self):
        """The API server accepts all objects, and admits a pod under the restricted Pod Security Standard."""
        self.api = self.started(KubernetesApiServer(self.started(EtcdServer())))
        metadata = {"name": NAMESPACE, "labels": {"pod-security.kubernetes.io/enforce": "restricted"}}
        self.api.ask("POST", "/api/v1/namespaces", {"apiVersion": "v1", "kind": "Namespace", "metadata": metadata})
        for values in (redis_values(), {"replicas": 1}, {"replicas": 3}):
            objects = self.render(**values)
            for key, manifest in objects.items():
                self.assertEqual(self.create(manifest), "", key)
        spec = objects["StatefulSet", "relay"]["spec"]["template"]["spec"]
        spec["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data-relay-1"}})
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "relay-1"}, "spec": spec}
        self.assertEqual(self.create(pod), "")
        self.assertIn("unknown field", self.create(pod | {"spec": spec | {"misspelled": True}}))
        self.assertIn("PodSecurity", self.create(pod | {"spec": spec | {"securityContext": {}}}))
        self.check_upgrades()
        self.check_linked_pods_are_stopped_for_a_major_version()
        self.check_single_pod_is_replaced_for_a_major_version()

    def check_upgrades(self):
        """A release can change its nodes, but only in the steps of the manual."""
        upgrade = ("upgrade", "--install", *self.api.helm_options(), "relay")
        for values, error in (
            ({}, ""),
            ({"replicas": 5}, "set currentVoters"),
            ({"replicas": 1}, "cannot shrink to a single node"),
            ({"nodes": [1, 4, 3], "currentVoters": [1, 4, 3]}, "node 4 is new"),
            ({"nodes": [1, 4, 3], "currentVoters": [1, 2, 3]}, ""),
            ({"nodes": [1, 4, 3]}, ""),
        ):
            result = self.helm(*upgrade, **values)
            self.assertEqual(result.returncode != 0, bool(error), result.stderr)
            self.assertIn(error, result.stderr)

    def upgrade(self, release, *options, **values):
        result = self.helm("upgrade", "--install", *self.api.helm_options(), *options, release, **values)
        self.assertEqual(result.returncode, 0, result.stderr)

    def install_last_release(self, release, **values):
        """Install the last release's chart, and return the path of the object that has the pods."""
        require("history")
        self.upgrade(release, chart=sources_of(RELEASES[-1]) / CHART.relative_to(ROOT), **values)
        kind = "deployments" if "redis" in values else "statefulsets"
        return f"/apis/apps/v1/namespaces/{NAMESPACE}/{kind}/{release}"

    def check_linked_pods_are_stopped_for_a_major_version(self):
        for release, values, replicas in (("relay-cluster", {}, 3), ("relay-redis", redis_values(), 1)):
            path = self.install_last_release(release, **values)
            is_autoscaled = "autoscaling" in values
            if is_autoscaled:
                scale = self.api.ask("GET", f"{path}/scale") | {"spec": {"replicas": 2}}
                self.api.ask("PUT", f"{path}/scale?fieldManager=autoscaler", scale)
            before = self.api.ask("GET", path)

            result = self.helm("upgrade", *self.api.helm_options(), release, **values)
            self.assertIn("--set stopped=true", result.stderr)
            self.assertEqual(self.api.ask("GET", path), before)

            self.upgrade(release, *["--force-conflicts"] * is_autoscaled, stopped=True, **values)
            self.assertEqual(self.api.ask("GET", path)["spec"]["replicas"], 0)
            # An autoscaler would leave a Deployment without pods alone.
            self.upgrade(release, **values)
            self.assertEqual(self.api.ask("GET", path)["spec"]["replicas"], replicas)

    def check_single_pod_is_replaced_for_a_major_version(self):
        self.install_last_release("relay-one", replicas=1)
        self.upgrade("relay-one", replicas=1)

        values = {"redis": redis_values()["redis"], "replicas": 1}
        path = self.install_last_release("relay-one-redis", **values)
        for strategy in ("Recreate", "RollingUpdate"):
            self.upgrade("relay-one-redis", **values)
            self.assertEqual(self.api.ask("GET", path)["spec"]["strategy"]["type"], strategy)


class RenderedClusterTests(ChartCase):
    def setUp(self):
        super().setUp()
        self.cluster_ports = defaultdict(free_port)
        # In the place of the image's tini, this leaves the node as the process that the test signals.
        tini = self.folder / "tini"
        tini.write_text('#!/bin/sh\n[ "$1 $2" = "-s --" ] && shift 2 && exec "$@"\n')
        tini.chmod(0o755)

    def start_pods(self, ordinals, data=None, **values):
        """Start some pods of a release as local processes. ``data`` is the data directory of an earlier pod."""
        objects = self.render(config={"timing": {"unready_s": 0, "drain_s": 0, "handover_s": 0.1}}, **values)
        text = re.sub(
            r"([\w.-]+\.svc):7400", lambda match: f"127.0.0.1:{self.cluster_ports[match[1]]}", config_text(objects)
        )
        pods = list(self.pods(objects).items())
        nodes = []
        for ordinal in ordinals:
            host, (container, environment) = pods[ordinal - 1]
            environment["PATH"] = f"{self.folder}:{Path(RELAY).parent}:{os.defpath}"
            command = container.get("command", [RELAY])
            node = self.node(text, container["args"], environment, self.cluster_ports[host], command)
            node.container = container
            node.config["data"] = data or node.config["data"]
            nodes.append(node)

        with ThreadPoolExecutor(len(nodes)) as pool:
            return list(pool.map(NodeProcess.start, nodes))

    def change_membership(self, node, operation, number):
        """Repeat an operation until it succeeds, because an election or a catch-up may be in progress."""
        headers = {"Authorization": f"Bearer {self.operator}", "Content-Type": "application/json"}
        body = json.dumps({"node": number}).encode()
        wait_until(
            lambda: status_of(node.admin, f"/api/v1/cluster.{operation}", headers, body) == 200,
            operation,
            interval_s=0.5,
        )

    def check_replacement(self, first, second):
        """The second pod loses its volume, and returns as node 4 with the data."""
        second.kill()
        (replacement,) = self.start_pods([2], nodes=[1, 4, 3], currentVoters=[1, 2, 3])
        self.assertEqual(status_of(replacement.admin, "/readyz"), 503)
        self.change_membership(first, "add", 4)
        replacement.wait_until(lambda: status_of(replacement.admin, "/readyz") == 200)
        self.change_membership(first, "promote", 4)
        self.change_membership(first, "remove", 2)
        result = run_relay("cluster", "status", "--wait=100", "--url", first.tcp, "--token", self.operator)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)

        replacement.stop()
        (updated,) = self.start_pods([2], replacement.config["data"], nodes=[1, 4, 3])
        updated.wait_until(lambda: status_of(updated.admin, "/readyz") == 200)
        result = run_relay(
            "subscribe", "room.1", "--last=1", "--count=1", "--url", updated.tcp, "--token", self.operator
        )
        self.assertIn("replicated", result.stdout, result.stderr)

    def test_three_nodes_form_a_cluster(self):
        """The nodes pass their probes, serve the back end, the operator and Prometheus, and can be replaced."""
        nodes = self.start_pods([1, 2, 3])
        first, second, third = nodes
        result = run_relay("cluster", "status", "--wait", "60", "--url", first.tcp, "--token", self.operator)
        self.assertEqual(result.returncode, 0, result.stdout + result.stderr)
        for node in nodes:
            for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
                request = node.container[probe]["httpGet"]
                self.assertEqual(status_of(getattr(node, request["port"]), request["path"]), 200, probe)

        backend, operator = ({"Authorization": f"Bearer {key}"} for key in (self.backend, self.operator))
        self.assertEqual(status_of(second.web, "/api/v1/publish/room.1", backend, b"replicated"), 200)
        result = run_relay("subscribe", "room.1", "--last=1", "--count=1", "--url", third.tcp, "--token", self.operator)
        self.assertIn("replicated", result.stdout, result.stderr)
        result = run_relay("cluster", "backup", str(self.folder), "--url", third.tcp, "--token", self.operator)
        self.assertEqual(result.returncode, 0, result.stderr)

        remote = {"Host": "relay-1.relay-nodes:9080"}  # A request that does not name localhost is not local.
        statuses = [status_of(first.admin, "/metrics", remote | headers) for headers in ({}, backend, operator)]
        self.assertEqual(statuses, [403, 403, 200])
        self.check_replacement(first, second)


class RedisChartTests(ChartCase):
    def test_autoscaler_controls_the_number_of_pods(self):
        objects = self.render(**redis_values())
        target = objects["HorizontalPodAutoscaler", "relay"]["spec"]["scaleTargetRef"]
        self.assertNotIn("replicas", objects[target["kind"], target["name"]]["spec"])
        self.assertNotIn(("StatefulSet", "relay"), objects)

    def test_stopped_release_is_not_scaled_up_again(self):
        objects = self.render(stopped=True, **redis_values())
        self.assertEqual(objects["Deployment", "relay"]["spec"]["replicas"], 0)
        self.assertNotIn(("HorizontalPodAutoscaler", "relay"), objects)

    def test_even_number_of_replicas_is_accepted(self):
        objects = self.render(redis=redis_values()["redis"], replicas=2)
        self.assertEqual(objects["Deployment", "relay"]["spec"]["replicas"], 2)
        self.assertNotIn(("HorizontalPodAutoscaler", "relay"), objects)

    def test_address_takes_the_forms_that_relay_does(self):
        environment = self.secrets | {"REDIS_URL": "rediss://:password@redis.example"}
        for address in ("redis://redis.example", "rediss://redis.example:6380", {"env": "REDIS_URL"}):
            config = self.checked(config_text(self.render(redis={"address": address})), environment)
            self.assertIn("redis.example", config.redis.address)

    def test_two_pods_share_redis(self):
        redis = self.started(RedisProcess("--requirepass", self.secrets["REDIS_PASSWORD"]))
        values = redis_values()
        values["redis"]["address"] = redis.address
        objects = self.render(**values)
        (container,) = objects["Deployment", "relay"]["spec"]["template"]["spec"]["containers"]
        (variable,) = (variable for variable in container["env"] if variable["name"] == "RELAY_NODE_NAME")
        self.assertEqual(variable["valueFrom"]["fieldRef"]["fieldPath"], "metadata.name")

        nodes = [
            self.node(config_text(objects), container["args"], self.secrets | {variable["name"]: pod_name})
            for pod_name in ("relay-5d8f-abcde", "relay-5d8f-fghij")
        ]
        self.assert_nodes_share_history(*nodes)
        self.assertEqual(status_of(nodes[0].admin, container["readinessProbe"]["httpGet"]["path"]), 200)
