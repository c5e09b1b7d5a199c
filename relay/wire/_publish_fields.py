"""Internal fields of a publish or push request. Like the others in ``kinds.OFF_WIRE``, they are never sent."""

from typing import Final

FOLLOWS: Final = 143
"""Store the publication only if the previous one in the store's batch does not have to be retried.

In a push to a queue, the value is the ``job_reference`` of the previous job.
"""
FROM_BROKER: Final = 144
"""The publication comes from a broker, which may be unable to wait or to send it again.

It does not count against the realm's delivery limit, and its reply does not wait for the counts of other nodes. Its
event has no sender, which is how sinks know that they can trust the metadata that prevents loops.
"""
