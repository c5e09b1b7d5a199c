"""The application behind the nodes: it issues credentials, and serves the login view, the hooks and the procedures."""

import contextlib
import json
import threading
import time
import uuid
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import jwt

from relay.test.support.access.clients import HOST, Login, WampClient, public_key
from relay.test.support.access.model import PROCEDURE, PROCEDURE_ROLE, PROCEDURE_USERS, PROVIDER, USERS

SERVICE = Login(PROVIDER, "the secret of the service", challenge="wampcra")
FORGED = "a secret that nobody has ever issued"
HOOK_SECRET = "the secret by which the hooks recognize the nodes"
LIFETIME_S = 3600


def token_key(number):
    return f"the key that signs tokens, number {number}"


def password_of(user, number):
    return f"the generated password of {user}, number {number}"


def login_with(credential, **claims):
    """Turn one of the model's credentials into a real one. A token also gets ``claims``."""
    is_forged = credential.flaw == "forged"
    match credential.kind:
        case "nothing":
            return Login()
        case "cookie":
            return Login(cookie="unknown" if is_forged else credential.user)
        case "token":
            key = FORGED if is_forged else token_key(credential.secret)
            return Login(token=jwt.encode(_claims_of(credential) | claims, jwt.Key.load(key, "HS256")))
    password = FORGED if is_forged else password_of(credential.user, credential.secret)
    return Login(credential.user, password, challenge="" if credential.kind == "password" else credential.kind)


def _claims_of(token):
    now = time.time()
    lifetime_s = -LIFETIME_S if token.flaw == "expired" else LIFETIME_S
    claims = {"sub": token.user, "realm": token.realm, "iat": now, "exp": now + lifetime_s, "jti": uuid.uuid4().hex}
    if token.is_endless and token.flaw != "expired":
        del claims["exp"]
    if token.channel:
        claims["channel"] = token.channel
    if token.client:
        claims["client"] = token.client
    if token.permissions is not None:
        claims["permissions"] = token.permissions
    return claims


def token_id(token):
    return jwt.decode(token, options={"verify_signature": False})["jti"]


def serve_in_background(client):
    """Let a client answer calls until its node stops."""

    def serve():
        with contextlib.suppress(EOFError):
            while True:
                client.receive(timeout_s=None)
        client.disconnect()

    threading.Thread(target=serve, daemon=True).start()


class ApplicationServer(ThreadingHTTPServer):
    """Answers the nodes' HTTP requests in background threads. Subclasses implement ``respond``."""

    request_queue_size = 128

    def __init__(self):
        super().__init__((HOST, 0), _Views)
        self.url = f"http://{HOST}:{self.server_port}"
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()

    def close(self):
        self.shutdown()
        self.server_close()


class Application(ApplicationServer):
    """Decides as a model's policy says.

    Attributes:
        model: The current model, whose ``policy`` says how to answer.
        during_login: If set, the login view calls it after it has checked the cookie and before it responds.
    """

    model = None
    during_login = None

    def respond(self, path, request, headers):
        """Return a view's response, or None to refuse."""
        cookie = headers.get("Cookie", "").removeprefix("sessionid=")
        policy = self.model.policy
        if path != "/login":
            is_from_node = HOOK_SECRET in (
                headers.get("X-Hook"),
                headers.get("Authorization", "").removeprefix("Bearer "),
            )
            if not is_from_node or not policy.hook_approves(request.get("user", ""), request["name"]):
                return None
            return policy.approval if path == "/subscribe" else {}
        if self.during_login is not None:
            self.during_login()
        if cookie in USERS:
            return {"user": cookie}
        return {"user": ""} if policy.admits_guests else None

    def provide_procedures(self, node):
        """Provide the authenticator, the authorizer and a procedure for pushes until ``node`` stops."""
        client = WampClient("service")
        assert client.log_in(node, SERVICE)
        client.register("app.authenticate", self._authenticate)
        client.register("app.authorize", self._authorize)
        client.register(PROCEDURE, lambda body: None)
        serve_in_background(client)

    def _authenticate(self, realm, user, details):
        """Look a user up. Like Crossbar's examples, this assumes that the client uses the method it was written for."""
        if user not in PROCEDURE_USERS:
            raise PermissionError
        password = password_of(user, self.model.configuration.password)
        key = public_key(password)
        proofs = {"ticket": password, "secret": password, "pubkey": key, "authorized_keys": [key]}
        proof = self.model.policy.proof
        if proof:
            return {"role": PROCEDURE_ROLE, proof: proofs[proof]}
        if details.get("ticket") != password:
            raise PermissionError
        return PROCEDURE_ROLE

    def _authorize(self, session, uri, action, options):
        return {"allow": self.model.policy.authorizer_approves(uri), "cache": True}


class _Views(BaseHTTPRequestHandler):
    disable_nagle_algorithm = True

    def do_GET(self):
        self._respond({})

    def do_POST(self):
        self._respond(json.loads(self.rfile.read(int(self.headers["Content-Length"]))))

    def _respond(self, request):
        response = self.server.respond(self.path, request, self.headers)
        body = json.dumps(response or {}).encode()
        self.send_response(403 if response is None else 200)
        self.send_header("Content-Length", str(len(body)))
        self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        pass
