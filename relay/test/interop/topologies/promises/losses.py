"""The promises about a sink's unsent messages, and about cancelling a job through another node."""

from relay.test.interop.topologies.behaviour import TIMEOUT_S, assert_equal, behaviour
from relay.test.interop.topologies.endpoints import new_user
from relay.test.support.polling import until

EVERYWHERE = "messages and calls"


@behaviour(EVERYWHERE, "leave")
async def unsent_messages_of_a_sink_survive_scale_in(fleet):
    channel = f"durable.forwarded.{new_user()}"
    fleet.broker.refused_topics.add(channel)
    await fleet.changed.publish(channel, b"order")
    yield
    fleet.broker.refused_topics.remove(channel)
    records = fleet.broker.records[channel]
    await until(lambda: {record.body for record in records} == {b"order"}, "the record", timeout_s=TIMEOUT_S)


@behaviour(EVERYWHERE)
async def job_is_withdrawn_through_another_node(fleet):
    job = {"queue": "jobs.withdrawn", "cancel_key": "secret"}
    offset = (await fleet.b.api("enqueue", body=1, **job))["offset"]
    node = (await fleet.b.api("queue.job", queue=job["queue"], offset=offset)).get("node", "")
    reply = await fleet.a.api("queue.withdraw", offset=offset, node=node, **job)
    assert_equal(reply["outcome"], "cancelled")
