"""Runs a Django site with boards of cards, to which the samples of the guide to live queries have been added."""

import json
import subprocess
import sys

from relay.test.support.doubts import sample_with
from relay.test.support.servers import npm
from relay.test.support.servers.node_process import inherited
from relay.test.support.servers.server_process import ServerProcess, is_listening
from relay.util.ports import free_port

GUIDE = "guides/live-queries.md"

_SETTINGS = """
SECRET_KEY = "a secret of the tests"
ALLOWED_HOSTS = ["127.0.0.1"]
USE_THOUSAND_SEPARATOR = True
ROOT_URLCONF = "boards.urls"
DEFAULT_AUTO_FIELD = "django.db.models.AutoField"
INSTALLED_APPS = ["django.contrib.auth", "django.contrib.contenttypes", "django.contrib.sessions", "boards"]
MIDDLEWARE = [
    "django.contrib.sessions.middleware.SessionMiddleware",
    "django.contrib.auth.middleware.AuthenticationMiddleware",
]
TEMPLATES = [{"BACKEND": "django.template.backends.django.DjangoTemplates", "APP_DIRS": True}]
"""
_MODELS = """
from django.db import models

class Board(models.Model):
    pass

class Card(models.Model):
    board = models.ForeignKey(Board, models.CASCADE)
    votes = models.IntegerField()
"""
_URLS = """
import os
from django.contrib import auth
from django.db import transaction
from django.shortcuts import render
from django.urls import path
from django.views.static import serve
from relay.backend import Backend
from .models import Board

def log_in(request):
    auth.login(request, auth.get_user_model().objects.get_or_create(username="ann")[0])
    return HttpResponse()

def show_board(request, pk):
    board = Board.objects.get(pk=pk)
    cards = list(board.card_set.order_by("pk"))
    # This comes after the query, so that no answer shows a write that followed the file's creation.
    if os.path.exists("failing"):
        return HttpResponse("try again later", status=503)
    return render(request, "board.html", {"board": board, "cards": cards})

@transaction.atomic
def vote(request, pk):
    Board.objects.get(pk=pk).card_set.update(votes=request.GET["votes"])
    announce(Backend(RELAY_URL, api_key=RELAY_KEY), pk)
    return HttpResponse()

urlpatterns = [
    path("login", log_in),
    path("relay/login", relay_login),
    path("boards/<int:pk>", show_board),
    path("boards/<int:pk>/vote", vote),
    path("files/<path:path>", serve, {"document_root": "."}),
]
"""
_TEMPLATE = """<!doctype html>
<title>Board</title>
<ul id="cards" style="opacity: 0.5">{% for card in cards %}<li>{{ card.votes }};</li>{% endfor %}</ul>
<div id="react"></div><div id="vue"></div><div id="svelte"></div><div id="board"></div><p id="tanstack"></p>
<script type="module" src="/files/recipes.js"></script>
"""

# What the recipes take for granted. Each of them shows the votes of board 7.
_COMMON = """
import { Client } from "relay-messaging";
export { live } from "relay-messaging/live";
export const relay = new Client({ url: URLS, connectTimeoutMs: Infinity, backoffMaxMs: 500 });
relay.connect();
export async function fetchCards(board, search, signal) {
  const page = await (await fetch(`/boards/${board}`, { signal })).text();
  return new DOMParser().parseFromString(page, "text/html").getElementById("cards").textContent;
}
export const load = ({ signal }) => fetchCards(7, "", signal);
"""
_IMPORTS = 'import { fetchCards, live, load, relay } from "./common.js";\n'
_REACT = """
import { StrictMode } from "react";
import { createRoot } from "react-dom/client";
import { RelayProvider } from "relay-messaging/react";
createRoot(document.getElementById("react")).render(
  <StrictMode><RelayProvider {...relay.options}><Cards board={7} search="" /></RelayProvider></StrictMode>,
);
"""
_VUE = """
import { createApp, h } from "vue";
createApp({ setup() { BODY; return () => h("p", { class: cards.value.status }, cards.value.value); } }).mount("#vue");
"""
_TANSTACK = """
import { QueryObserver } from "@tanstack/query-core";
function showStatus(status) { document.getElementById("tanstack").className = status; }
new QueryObserver(queryClient, { queryKey: ["cards", 7], queryFn: load, retry: false })
  .subscribe(({ data }) => { document.getElementById("tanstack").textContent = data; });
"""
_ENTRY = """
import "./react.jsx";
import "./vue.js";
import "./htmx.js";
import "./tanstack.js";
import { mount } from "svelte";
import Cards from "./svelte.js";
mount(Cards, { target: document.getElementById("svelte") });
"""
_BUILD = """
import { readFileSync, writeFileSync } from "node:fs";
import { buildSync } from "esbuild";
import { compile } from "svelte/compiler";
writeFileSync("svelte.js", compile(readFileSync("Cards.svelte", "utf8"), {}).js.code);
buildSync({ entryPoints: ["entry.js"], outfile: "recipes.js", bundle: true, format: "esm", jsx: "automatic" });
"""


def _sample(text):
    return sample_with(GUIDE, text).code


class BoardSite(ServerProcess):
    """The site, whose page ``/boards/7`` has the guide's list and each of its recipes.

    Attributes:
        failing: A file that makes the view fail while it exists.
    """

    def __init__(self, postgres, libraries):
        super().__init__("django")
        self._postgres = postgres
        self._libraries = libraries
        self.port = free_port()
        self.url = f"http://127.0.0.1:{self.port}"
        self.failing = self.folder / "failing"

    def start(self, nodes, api_key):
        """Migrate the database, and serve. The list uses the first of ``nodes``, and the recipes use any."""
        self._write_application(nodes[0], api_key)
        self._build_recipes(nodes)
        django = [sys.executable, "-m", "django"]
        self._run_step(*django, "makemigrations", "boards")
        self._write("boards/migrations/0002_announce.py", _sample("create_trigger"))
        self._run_step(*django, "migrate")
        self.spawn([*django, "runserver", "--noreload", f"127.0.0.1:{self.port}"], self._environment())
        self.wait_until(lambda: is_listening(self.port))

    def _write_application(self, node, api_key):
        address = {"HOST": "127.0.0.1", "PORT": self._postgres.port, "NAME": "postgres", "USER": "postgres"}
        databases = {"default": {"ENGINE": "django.db.backends.postgresql", **address}}
        login_view = sample_with("guides/django.md", "def relay_login").code
        backend = f"RELAY_URL = {node.page!r}\nRELAY_KEY = {api_key!r}\n"
        script = _sample("DOMParser").replace("8080", str(node.web))
        self._write("boards/__init__.py", "")
        self._write("boards/settings.py", f"{_SETTINGS}DATABASES = {databases!r}\n")
        self._write("boards/models.py", _MODELS)
        self._write("boards/urls.py", login_view + _sample("def announce") + backend + _URLS)
        self._write("boards/templates/board.html", _TEMPLATE + script)

    def _build_recipes(self, nodes):
        self._write("package.json", '{"type": "module"}')
        npm.install(self.folder, self._libraries)
        vue_import, _, vue_body = _sample("shallowRef").partition("\n")
        self._write("common.js", _COMMON.replace("URLS", json.dumps([node.websocket for node in nodes])))
        self._write("react.jsx", _IMPORTS + _sample("useLive") + _REACT)
        self._write("vue.js", _IMPORTS + vue_import + _VUE.replace("BODY", vue_body))
        self._write("Cards.svelte", _sample("$cards").replace("<script>", f"<script>{_IMPORTS}"))
        self._write("htmx.js", _IMPORTS + _sample("htmx.swap"))
        self._write("tanstack.js", _IMPORTS + _sample("QueryClient") + _TANSTACK)
        self._write("entry.js", _ENTRY)
        self._run_step("node", "--input-type=module", "--eval", _BUILD)

    def _write(self, name, text):
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, "utf-8")

    def _environment(self):
        return inherited() | {"DJANGO_SETTINGS_MODULE": "boards.settings"}

    def _run_step(self, *command):
        result = subprocess.run(
            command, cwd=self.folder, env=self._environment(), capture_output=True, text=True, timeout=120, check=False
        )
        if result.returncode:
            raise RuntimeError(f"{' '.join(command)} failed:\n{result.stdout}{result.stderr}")
