"""Background jobs, which ``manage.py runworker`` runs."""

import time

from django.contrib.auth.models import User

from relay.backend import Worker

from .realtime import notify, relay

worker = Worker(relay)


def generate_answer(question):
    """Stand in for a language model."""
    for word in f"You asked: {question} Reload this page while I write, and no word will be missing.".split():
        time.sleep(0.2)
        yield f"{word} "


@worker.job("jobs.answer")
def answer(job):
    for index, text in enumerate(generate_answer(job.value["text"])):
        relay.publish(job.value["channel"], {"index": index, "text": text})


@worker.job("jobs.export")
def export(job):
    user = User.objects.get(pk=job.value["user"])
    for percent in range(10, 101, 10):
        time.sleep(0.2)
        relay.publish(job.value["channel"], {"percent": percent})
    notify(user, f"The export for {user.username} is ready")
