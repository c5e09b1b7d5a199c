"""HTTP on a listener, including streaming responses and ``/events``."""
