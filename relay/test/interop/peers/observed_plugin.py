"""A plugin that uses structlog, Sentry, OpenTelemetry, aiohttp's server and Django's ORM, as their manuals show."""

import asyncio
import logging
import os
import threading

import django
import msgspec
import sentry_sdk
import structlog
from aiohttp import web
from django.conf import settings as django_settings
from django.db import connection, models
from opentelemetry import trace
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from sentry_sdk.integrations.logging import LoggingIntegration
from twisted.internet import reactor
from twisted.internet.task import deferLater

from relay.app import PluginSettings, Secret, run_in_thread, use_asyncio

logging.basicConfig(format="%(message)s", level=logging.INFO)
structlog.configure(
    processors=[structlog.contextvars.merge_contextvars, structlog.processors.JSONRenderer()],
    logger_factory=structlog.stdlib.LoggerFactory(),
)
log = structlog.get_logger("shop")


def add_bound_variables(event, hint):
    return {**event, "tags": structlog.contextvars.get_contextvars()}


sentry_sdk.init(
    os.environ["SHOP_SENTRY_DSN"],
    integrations=[LoggingIntegration(event_level=logging.ERROR)],
    before_send=add_bound_variables,
)

sentry_sdk.set_extra("service", "shop")  # This creates a scope that all calls inherit.

provider = TracerProvider()
provider.add_span_processor(SimpleSpanProcessor(OTLPSpanExporter(os.environ["SHOP_COLLECTOR"])))
tracer = provider.get_tracer("shop")

django_settings.configure(DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "shop.sqlite3"}})
django.setup()


class Order(models.Model):
    item = models.TextField()

    class Meta:
        app_label = "shop"


def create_tables():
    with connection.schema_editor() as editor:
        editor.create_model(Order)


def store_order(item):
    Order.objects.create(item=item)
    log.info("stored")
    return {"count": Order.objects.filter(item=item).count(), "thread": threading.current_thread().name}


def current_span_ids():
    context = trace.get_current_span().get_span_context()
    return [f"{context.trace_id:032x}", f"{context.span_id:016x}"]


class Shop:
    """The handlers that both plugins have. ``sleep`` waits in the plugin's own way."""

    def __init__(self, plugin, sleep):
        self.prefix = plugin.name
        self._plugin = plugin
        self._sleep = sleep
        self._arrivals = 0

    def plain(self, customer: str):
        log.info("before binding", asked_for=customer)
        structlog.contextvars.bind_contextvars(customer=customer)

    async def overlap(self, customer: str):
        """Log once a second call has bound its variable too."""
        structlog.contextvars.bind_contextvars(customer=customer)
        self._arrivals += 1
        while self._arrivals % 2:
            await self._sleep(0.01)
        log.info("overlapped", asked_for=customer)

    async def store(self, item: str):
        structlog.contextvars.bind_contextvars(item=item)
        return await run_in_thread(store_order, item)

    async def spans(self):
        first = current_span_ids()
        await self._sleep(0)
        with tracer.start_as_current_span("own work"):
            await self._sleep(0)
        return [first, current_span_ids(), await run_in_thread(current_span_ids)]

    async def fail(self, basket: str):
        structlog.contextvars.bind_contextvars(basket=basket)
        sentry_sdk.set_extra(basket, "in the call")
        await self._sleep(0)
        raise LookupError(f"{basket} was refused with {self._plugin.settings.key}")


class Settings(msgspec.Struct):
    key: Secret
    port: int = 0


class OnTwisted:
    name = "twisted"
    settings = PluginSettings(Settings)

    def routes(self):
        return [Shop(self, lambda seconds: deferLater(reactor, seconds))]

    def authenticate(self, hello, peer):
        if hello.password:
            raise ConnectionError(f"the directory did not check {hello.password}")


@use_asyncio
class OnAsyncio:
    name = "asyncio"
    settings = PluginSettings(Settings)

    def routes(self):
        return [Shop(self, asyncio.sleep)]

    async def start(self, node):
        async def paid(request):
            await node.publish("orders", {"paid": True})
            return web.Response(text="published")

        await run_in_thread(create_tables)
        application = web.Application()
        application.router.add_get("/paid", paid)
        self.runner = web.AppRunner(application)
        await self.runner.setup()
        await web.TCPSite(self.runner, "127.0.0.1", self.settings.port).start()

    async def stop(self):
        await self.runner.cleanup()
