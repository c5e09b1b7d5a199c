"""In-memory stand-ins for Nacos and the ServiceComb service center, which neither Debian nor conda-forge packages.

They follow the servers' source code, and the official Java clients can register, list and deregister with them.
"""

from __future__ import annotations

import json
import re
from itertools import count
from urllib.parse import parse_qsl, urlsplit

from twisted.internet.task import Clock
from twisted.web.http_headers import Headers

from relay.util.http_fetch import FetchResponse


class StandIn:
    """Serves HTTP requests through ``send``. If ``password`` is set, requests need the ``token`` from a login."""

    def __init__(self):
        self.clock = Clock()
        self.password = ""
        self.token = "first"
        self.registrations = 0
        self.instances = {}
        self._expiry = {}

    async def send(self, method, url, headers, body):
        parts = urlsplit(url)
        headers = {name.decode().lower(): value.decode() for name, value in headers.items()}
        status, answer = self.serve(method.decode(), parts.path, dict(parse_qsl(parts.query)), headers, body or b"")
        content = answer if isinstance(answer, bytes) else json.dumps(answer).encode()
        return FetchResponse(status, content, "", Headers())

    def renew(self, key, ttl_s):
        self.cancel_expiry(key)
        self._expiry[key] = self.clock.callLater(ttl_s, self.instances.pop, key, None)

    def cancel_expiry(self, key):
        if key in self._expiry and self._expiry[key].active():
            self._expiry[key].cancel()


class NacosStandIn(StandIn):
    """Version 1 of Nacos's API. ``configs`` is keyed by namespace, group and data ID."""

    kind = "nacos"

    def __init__(self):
        super().__init__()
        self.configs = {}
        self.metadata_chars_max = 1024

    def serve(self, method, path, query, headers, body):
        if headers.get("content-type", "").startswith("application/x-www-form-urlencoded"):
            query |= dict(parse_qsl(body.decode()))
        if (method, path) == ("POST", "/nacos/v1/auth/users/login"):
            token = {"accessToken": self.token, "tokenTtl": 18000}
            return (200, token) if query["password"] == self.password else (403, b"unknown user!")
        if self.password and query.get("accessToken") != self.token:
            return 403, b"token invalid!"
        if (method, path) == ("GET", "/nacos/v1/cs/configs"):
            content = self.configs.get((query.get("tenant", ""), query["group"], query["dataId"]))
            return (404, b"config data not exist") if content is None else (200, content)
        service = (query.get("namespaceId", "public"), query["serviceName"])
        if (method, path) == ("GET", "/nacos/v1/ns/instance/list"):
            clusters = query.get("clusters", "")
            hosts = [
                instance for key, instance in self.instances.items() if key[0] == service and clusters in ("", key[1])
            ]
            now_ms = int(self.clock.seconds() * 1000)
            return 200, {"name": service[1], "clusters": clusters, "hosts": hosts, "lastRefTime": now_ms}
        key = (service, query.get("clusterName", "DEFAULT"), query["ip"], int(query["port"]))
        if (method, path) == ("DELETE", "/nacos/v1/ns/instance"):
            self.instances.pop(key, None)
            return 200, b"ok"
        if (method, path) == ("POST", "/nacos/v1/ns/instance"):
            metadata = json.loads(query.get("metadata", "{}"))
            if len("".join([*metadata, *metadata.values()])) > self.metadata_chars_max:
                return 400, b"the metadata is too long"
            self.registrations += 1
            self.instances[key] = {
                "ip": key[2],
                "port": key[3],
                "clusterName": key[1],
                "weight": float(query.get("weight", 1)),
                "healthy": True,
                "enabled": True,
                "metadata": metadata,
            }
        elif (method, path) != ("PUT", "/nacos/v1/ns/instance/beat"):
            return 404, b""
        elif key not in self.instances:
            return 200, {"code": 20404, "clientBeatInterval": 5000}
        self.renew(key, int(self.instances[key]["metadata"].get("preserved.ip.delete.timeout", 30_000)) / 1000)
        return 200, b"ok" if method == "POST" else {"code": 10200, "clientBeatInterval": 5000}


class ServiceCombStandIn(StandIn):
    """Version 4 of the service center's API."""

    kind = "servicecomb"

    def __init__(self):
        super().__init__()
        self._services = {}
        self._ids = map(str, count(1))

    def serve(self, method, path, query, headers, body):
        request = json.loads(body or "{}")
        if (method, path) == ("POST", "/v4/token"):
            return (200, {"token": self.token}) if request["password"] == self.password else _error(401202)
        if self.password and headers.get("authorization") != f"Bearer {self.token}":
            return _error(401201)
        project, rest = re.fullmatch(r"/v4/([^/]+)/registry/(.*)", path).groups()
        match method, rest.split("/"):
            case "POST", ["microservices"]:
                environment = request["service"].get("environment", "")
                key = (
                    project,
                    environment,
                    *(request["service"][field] for field in ("appId", "serviceName", "version")),
                )
                return 200, {"serviceId": self._services.setdefault(key, next(self._ids))}
            case "GET", ["instances"]:
                environment = query.get("env", "")
                if environment not in ("", "development", "testing", "acceptance", "production"):
                    return _error(400001)
                service_key = (project, environment, query["appId"], query["serviceName"])
                ids = [id_ for key, id_ in self._services.items() if key[:4] == service_key]
                matching = [instance for key, instance in self.instances.items() if key[0] in ids]
                return (200, {"instances": matching} if matching else {}) if ids else _error(400012)
            case "POST", ["microservices", service, "instances"]:
                if not 1 <= len(request["instance"].get("hostName", "")) <= 64:
                    return _error(400001)
                self.registrations += 1
                key = (service, next(self._ids))
                fields = {name: value for name, value in request["instance"].items() if value is not None}
                self.instances[key] = {"status": "UP"} | fields | {"serviceId": service, "instanceId": key[1]}
                self._beat(key)
                return 200, {"instanceId": key[1]}
            case _, ["microservices", service, "instances", instance, *action]:
                return self._instance((service, instance), (method, *action), request)
        return 404, b""

    def _instance(self, key, action, request):
        if key not in self.instances:
            return _error(400017)
        if action == ("DELETE",):
            del self.instances[key]
        elif action == ("PUT", "properties"):
            self.instances[key]["properties"] = request["properties"]
        elif action == ("PUT", "heartbeat"):
            self._beat(key)
        else:
            return 404, b""
        return 200, b""

    def _beat(self, key):
        check = self.instances[key].get("healthCheck") or {"interval": 30, "times": 3}
        self.renew(key, max(5, check["interval"]) * (max(3, check["times"]) + 1))


def _error(code):
    return code // 1000, {"errorCode": str(code), "errorMessage": "the request failed"}
