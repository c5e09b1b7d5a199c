"""Client scenarios that run on both asyncio and Twisted."""
