"""The worker. It notifies the users that a message mentions."""

import asyncio
import logging
import os
import re
from functools import partial

from app import directory
from app.realtime import MENTIONS_QUEUE, get_relay
from relay.backend import AsyncBackend
from relay.client import Client, Delivery, connect

PERMISSIONS = {"consume": [MENTIONS_QUEUE], "push": ["**"], "unmetered": ["**"]}


async def notify(client: Client, job: Delivery) -> None:
    """Put a message in the inbox of each member that it mentions."""
    message = job.value
    for user in set(re.findall(r"(?<!\w)@(\w+)", message["text"].lower())):
        if user != message["author"] and message["room"] in directory.rooms_of(user):
            await client.push("mention", message, user=user, level=2, idempotency_key=message["id"])


async def work(url: str, relay: AsyncBackend) -> None:
    """Handle jobs until the task is cancelled, or relay ends the consumer for good."""
    sign_token = partial(relay.token, "chat.worker", permissions=PERMISSIONS)
    async with await connect(url, token=sign_token, keep_trying=True) as client:
        ended = asyncio.Queue[BaseException | None]()
        await client.consume(MENTIONS_QUEUE, lambda job: notify(client, job), on_end=ended.put_nowait)
        error = await ended.get()
        raise RuntimeError("relay has ended the consumer") from error


if __name__ == "__main__":
    logging.basicConfig()
    asyncio.run(work(os.environ["RELAY_HTTP_URL"].replace("http", "ws", 1) + "/ws", get_relay()))
