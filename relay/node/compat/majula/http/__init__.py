"""What Majula serves over HTTP: docs/majula.md, "HTTP API" and "Signaling".

==============  =======================================================================================================
``admission``   who asks, and as whom a session may come in; the form of answers
``routes``      what a listener gets of all this
``paths``       requests under ``/majula``
``operations``  what they, and packages of a WebSocket, do in the node; ``groups``: Raft and elections
``signaling``   ``/ws``, ``/api/nodes``, ``/api/health``
==============  =======================================================================================================
"""
