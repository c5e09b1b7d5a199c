"""The promises about what a stored session keeps while its nodes stop."""

from relay.test.interop.topologies.behaviour import assert_mqtt_session_continues, behaviour, leave_mqtt_session


async def mqtt_sessions_survive(fleet):
    users = [(endpoint, await leave_mqtt_session(endpoint, endpoint)) for endpoint in fleet.endpoints]
    yield
    for endpoint, user in users:
        await assert_mqtt_session_continues(endpoint, user)


mqtt_sessions_survive_a_stop_of_all_nodes = behaviour("messages and calls", "restart")(mqtt_sessions_survive)
mqtt_sessions_survive_a_crash_of_all_nodes = behaviour("messages and calls", "outage")(mqtt_sessions_survive)
