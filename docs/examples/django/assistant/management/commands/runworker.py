import asyncio

from django.core.management.base import BaseCommand

from ...jobs import worker


class Command(BaseCommand):
    help = "Runs background jobs until SIGTERM or Ctrl-C."

    def handle(self, *args, **options):
        asyncio.run(worker.serve())
