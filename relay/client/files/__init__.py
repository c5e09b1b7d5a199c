"""Resumable file transfers, for the asyncio client.

::

    await send(client, Path("report.pdf"), "bob")                       # relay.client.files.sending

    async with Receiver(client, Path("inbox"), accept, on_received):    # relay.client.files.receiving
        await client.wait_closed()

``transfer`` copies the chunks from a local or stored file to another client, the node's file store or a local
directory.
"""
