"""Sending and receiving files, on asyncio.

::

    await send(client, Path("report.pdf"), "bob")                       # relay.client.files.sending
    async with Receiver(client, Path("inbox"), accept, on_received):    # relay.client.files.receiving
        await client.wait_closed()

``carrying`` moves the chunks, from a file or the node's store, to another client, the store or a folder here.
"""
