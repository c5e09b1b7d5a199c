"""The drivers that ``test_client_behaviour`` and the model of clients use, and the harness of the former.

A driver is a process with any number of small applications, each of which uses one client. It reads commands from its
standard input as JSON lines, such as ``{"app": "a", "id": 1, "op": "publish", "name": "news", "value": 7}``, and runs
them concurrently. ``driver.py`` describes the commands. Each line of its output names the ``app``, and is one of these:

- A response, ``{"id", "result"}`` or ``{"id", "error": {"code", "outcome", "text"}}``.
- What a callback has seen, ``{"event", "value", "handle"}``. A handle is the ID of the command that set the callback.
- An event that also has the number of a ``question``. Its callback waits for the command ``answer``.

The drivers use only the public API of release 0.8, so that they also run the clients of that release.
"""
