"""The harness and drivers of ``test_client_behaviour``.

A driver is a small application that uses one client. It reads commands from its standard input as JSON lines, such as
``{"id": 1, "op": "publish", "name": "news", "value": 7}``, and runs them concurrently. It answers each with
``{"id", "result"}`` or ``{"id", "error": {"code", "outcome"}}``, and reports what its callbacks see as
``{"event", "value"}``. ``driver.py`` describes the commands.
"""
