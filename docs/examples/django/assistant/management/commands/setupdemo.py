from django.contrib.auth.hashers import make_password
from django.contrib.auth.models import User
from django.core.management import call_command
from django.core.management.base import BaseCommand


class Command(BaseCommand):
    help = "Creates the database and the users ann and bob."

    def handle(self, *args, **options):
        call_command("migrate", verbosity=0)
        password = make_password("demo")
        for name in ("ann", "bob"):
            User.objects.get_or_create(username=name, defaults={"password": password})
