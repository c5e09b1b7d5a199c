"""Sets up each kind of site, with the manual's own commands where it has any. A recipe adds nodes to a ``Site``."""

import json
import re
import shlex

import yaml

from relay.test.support.deployment import COMPOSE, HELM
from relay.test.support.paths import DOCS
from relay.test.support.servers.conda import conda_prefix

EXAMPLE_SECRETS = dict.fromkeys(("TOKEN_KEY", "RELAY_EXAMPLE_TOKEN_KEY"), "a secret that is only for this one test")


def command_in(page, beginning):
    """Return the first command on a page of the manual that begins with this text."""
    text = (DOCS / page).read_text("utf-8").replace("\\\n", "")
    return re.search(rf"^ *({re.escape(beginning)}.*)", text, re.MULTILINE)[1]


def files(site, *names, password=""):
    site.password = password
    for name in names:
        site.add_node(name, EXAMPLE_SECRETS)


def redis_example(site, *names):
    redis = site.start_redis()
    for name in names:
        site.add_node(name, {"RELAY_REDIS__ADDRESS": redis.address})


def new_project(site):
    site.shell(command_in("getting-started/quickstart.md", "relay new"))
    site.add_node("shop/relay.yaml")


def init(site, options=""):
    printed = site.shell(f"relay init {options}")
    for number, command in enumerate(re.findall(r"start (?:the node|node \d) +(.*)", printed), 1):
        assignments, _, arguments = command.partition("relay run")
        variables = dict(word.split("=", 1) for word in shlex.split(assignments))
        for index, port in enumerate(re.findall(r"--port=\w+=(\d+)", arguments)):
            variables[f"RELAY_LISTENERS__{index}__ADDRESS"] = f"127.0.0.1:{port}"
        site.add_node("relay.yaml", variables, host=number if "--host" in options else 1)


def init_on_redis(site):
    redis = site.start_redis("--requirepass", "swordfish")
    init(site, f"--redis redis://:swordfish@127.0.0.1:{redis.port}")


def cluster_init(site):
    site.shell("relay cluster init nodes")
    files(site, "nodes/n1.yaml", "nodes/n2.yaml", "nodes/n3.yaml")


def systemd(site):
    site.shell(command_in("deployment/systemd.md", "mkdir").partition("&& chown")[0])
    _add_unit(site)


def production(site):
    site.shell("relay new etc")
    site.shell(command_in("deployment/production.md", "relay production"), "etc")
    site.shell("cp production/node1.yaml relay.yaml", "etc")
    _add_unit(site)


def _add_unit(site):
    unit = (site.directory / "deploy/systemd/relay.service").read_text()
    site.add_node("etc/relay.yaml", dict(re.findall(r"^Environment=(\w+)=(.*)", unit, re.MULTILINE)))


def image(site):
    _prepare_docker(site)
    site.add_node("deploy/docker/relay.yaml", _read_variables(site.directory / "deploy/docker/secrets.env"))


def compose(site, file):
    _prepare_docker(site)
    program = conda_prefix(COMPOSE) / "bin/docker-compose"
    services = json.loads(site.shell(f"{program} -f {file} config --format=json"))["services"]
    if redis := services.pop("redis", None):
        site.start_redis("--requirepass", redis["environment"]["REDIS_PASSWORD"])
    for number, service in enumerate(services.values(), 1):
        variables = {name: value.replace("$$", "$") for name, value in service["environment"].items()}
        if site.redis is not None:
            variables["RELAY_REDIS__ADDRESS"] = site.redis.address
        site.add_node(service["volumes"][0]["source"], variables, host=number)


def _prepare_docker(site):
    site.shell(command_in("deployment/docker.md", "python3"), "deploy/docker")


def chart(site, replicas, on_redis=False):
    page = "deployment/kubernetes.md"
    site.shell(command_in(page, "python3"))
    secrets = _read_variables(site.directory / "secrets.env")
    command = command_in(page, "helm install").replace("helm install", f"{conda_prefix(HELM)}/bin/helm template")
    if on_redis:
        redis = site.start_redis("--requirepass", secrets["REDIS_PASSWORD"])
        command += f" --set redis.address={redis.address},redis.password.env=REDIS_PASSWORD"

    objects = {each["kind"]: each for each in yaml.safe_load_all(site.shell(f"{command} --set replicas={replicas}"))}
    (site.directory / "relay.yaml").write_text(objects["ConfigMap"]["data"]["relay.yaml"])
    [container] = objects["Deployment" if on_redis else "StatefulSet"]["spec"]["template"]["spec"]["containers"]
    for number in range(1, replicas + 1):
        # The variables without a value are the pod's index and its name.
        variables = {each["name"]: each.get("value", str(number)) for each in container["env"] or ()}
        site.add_node("relay.yaml", secrets | variables, host=number)


def _read_variables(file):
    return dict(line.split("=", 1) for line in file.read_text().splitlines())
