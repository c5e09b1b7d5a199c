"""Names the operations that clients and operators can request."""


def operation_of(kind, name, body):
    """Return the operation that a frame requests: a ``$`` procedure, an ``op`` of the kind ``queue``, or its kind."""
    if kind in ("pull", "push") and name.startswith("$"):
        return name
    return f"queue {body['op']}" if kind == "queue" else kind
