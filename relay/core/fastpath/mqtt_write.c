/* Writes batches of events, and acknowledgements, to MQTT clients whose sessions end with their connections.
 *
 * The Python equivalents are OutboundPublishes.deliver_event, InflightWindow.assign_number and InboundPublishes.handle_reply. */

#include "lane.h"

enum { PACKET_IDS = 0xFFFF, NO_SUBSCRIBERS = 0x10, ACK_BYTES_MAX = 5 };
enum { PACKET_BYTES_MAX = 1 + MQTT_LENGTH_BYTES_MAX + MQTT_LENGTH_MAX };
enum { COPIED_BYTES_MAX = 4096 }; /* relay/protocols/dialect_output.py */
enum { EXTRA_BYTES_MAX = 1 + MQTT_LENGTH_BYTES_MAX + 2 + 1 }; /* the header, the packet ID and empty properties */

static PyObject *output_of(PyObject *peer)
{
    PyObject *send = IS_A(peer, BufferedPeer) ? AT(peer, BufferedPeer, send) : NULL;
    PyObject *output = is_exactly(send, &PyMethod_Type) ? PyMethod_GET_SELF(send) : NULL;
    return IS(output, StreamOutput) ? output : NULL;
}

/* Return the MqttProtocol of `peer` (borrowed) if it is an open MQTT connection over a stream, otherwise NULL. */
PyObject *mqtt_of(PyObject *peer)
{
    PyObject *output = output_of(peer), *mqtt = output == NULL ? NULL : AT(output, StreamOutput, adapter);
    return IS(mqtt, MqttProtocol) && count_of(AT(mqtt, MqttProtocol, state)) == MQTT_OPEN ? mqtt : NULL;
}

/* Return whether the window neither queues frames nor expects a replay. */
static bool is_flowing(PyObject *window)
{
    if (!IS(window, InflightWindow))
        return false;
    const int64_t position = count_of(AT(window, InflightWindow, _position));
    return position >= 0 && position == count_of(AT(window, InflightWindow, _seen)) &&
           AT(window, InflightWindow, has_overflowed) == Py_False && count_of(AT(window, InflightWindow, backlog_bytes)) == 0 &&
           IS_DICT(AT(window, InflightWindow, _unacked_numbers)) && IS_DICT(AT(window, InflightWindow, _positions)) &&
           IS_DICT(AT(window, InflightWindow, _in_flight));
}

/* Fill in `client`. Return false unless `peer` is an open MQTT connection that is not resumable and has no backlog. */
bool find_mqtt_client(PyObject *peer, struct mqtt_client *client)
{
    if ((client->mqtt = mqtt_of(peer)) == NULL)
        return false;
    client->output = output_of(peer);
    PyObject *outbound = client->outbound = AT(client->mqtt, MqttProtocol, _outbound);
    if (!IS(outbound, OutboundPublishes) || AT(outbound, OutboundPublishes, is_resumable) != Py_False ||
        !IS(client->state = AT(outbound, OutboundPublishes, session_state), MqttSessionState))
        return false;
    const int64_t level = count_of(AT(outbound, OutboundPublishes, level));
    client->has_properties = level == MQTT_5;
    return level >= 0 && is_flowing(client->window = AT(client->state, MqttSessionState, window));
}

/* Like `find_mqtt_client`, but also require that packets can be written to `session` now. */
static bool find_writable(PyObject *session, struct mqtt_client *client)
{
    if (!IS(session, Session) || !find_mqtt_client(AT(session, Session, peer), client))
        return false;
    PyObject *outbox = AT(client->output, StreamOutput, outbox);
    return AT(session, Session, unacked) == Py_None && AT(session, Session, ended) == Py_False &&
           AT(client->output, StreamOutput, gate) == Py_None && IS_A(outbox, Outbox) &&
           AT(outbox, Outbox, paused) == Py_False;
}

/* Write `packets`, which represent `frames` of the session's frames. Return -1 on error. */
static int write_packets(PyObject *session, const struct mqtt_client *client, PyObject *packets, size_t frames)
{
    if (increase(&AT(session, Session, sent), (int64_t)frames) < 0)
        return -1;
    PyObject *outbox = Py_NewRef(AT(client->output, StreamOutput, outbox));
    PyObject *write = IS(outbox, WriteThroughOutbox) ? Py_XNewRef(AT(outbox, Outbox, _write)) : NULL;
    const int failed = done(write != NULL ? PyObject_CallOneArg(write, packets) : CALL(send, outbox, packets));
    Py_XDECREF(write);
    Py_DECREF(outbox);
    return failed;
}

/* Count `frames` more session frames in a window that `is_flowing`. Return -1 on error. */
static int advance(PyObject *window, size_t frames)
{
    if (increase(&AT(window, InflightWindow, _position), (int64_t)frames) < 0)
        return -1;
    Py_SETREF(AT(window, InflightWindow, _seen), Py_NewRef(AT(window, InflightWindow, _position)));
    return 0;
}

/* Record a message of `size` bytes as in flight, and return its packet ID, or -1 on error. The window has room. */
static int64_t next_packet_id(PyObject *window, size_t size)
{
    PyObject *positions = AT(window, InflightWindow, _positions), *number = NULL;
    int64_t id = count_of(AT(window, InflightWindow, _last_number));
    int used = 1;
    while (used > 0) {
        id = id % PACKET_IDS + 1;
        Py_XSETREF(number, PyLong_FromLongLong(id));
        used = number == NULL ? -1 : PyDict_Contains(positions, number);
    }
    PyObject *bytes = used < 0 || advance(window, 1) < 0 ? NULL : PyLong_FromSize_t(size);
    PyObject *position = AT(window, InflightWindow, _position);
    const bool failed = bytes == NULL || PyDict_SetItem(AT(window, InflightWindow, _unacked_numbers), position, number) < 0 ||
                        PyDict_SetItem(AT(window, InflightWindow, _in_flight), position, bytes) < 0 ||
                        PyDict_SetItem(positions, number, position) < 0 ||
                        increase(&AT(window, InflightWindow, _in_flight_bytes), (int64_t)size) < 0;
    if (!failed)
        Py_XSETREF(AT(window, InflightWindow, _last_number), Py_NewRef(number));
    Py_XDECREF(bytes);
    Py_XDECREF(number);
    return failed ? -1 : id;
}

static bool has_room(PyObject *window, const struct batch *batch)
{
    const int64_t count = (int64_t)batch->count, bytes = count_of(AT(window, InflightWindow, _in_flight_bytes));
    return PyDict_GET_SIZE(AT(window, InflightWindow, _in_flight)) + count <=
               count_of(AT(window, InflightWindow, in_flight_max)) &&
           PyDict_GET_SIZE(AT(window, InflightWindow, _positions)) + count <= PACKET_IDS && bytes >= 0 &&
           bytes + (int64_t)batch->body_bytes < count_of(AT(window, InflightWindow, in_flight_bytes_max));
}

static size_t length_bytes(size_t size)
{
    return size < 1 << 7 ? 1 : size < 1 << 14 ? 2 : size < 1 << 21 ? 3 : 4;
}

/* Encode the batch as PUBLISH packets: with QoS 0, or with QoS 1 and the next IDs of `window` if that is given. */
static PyObject *join_packets(const struct batch *batch, struct span topic, bool has_properties, PyObject *window)
{
    const struct entry *const end = batch->entries + batch->count;
    const size_t head_bytes = topic.size + (window == NULL ? 0 : 2) + has_properties;
    size_t all = 0;
    for (const struct entry *entry = batch->entries; entry < end; entry++)
        all += 1 + length_bytes(head_bytes + entry->body.size) + head_bytes + entry->body.size;
    PyObject *joined = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)all);
    if (joined == NULL)
        return NULL;
    unsigned char *at = (unsigned char *)PyBytes_AS_STRING(joined);
    for (const struct entry *entry = batch->entries; entry < end; entry++) {
        size_t size = head_bytes + entry->body.size;
        *at++ = window == NULL ? MQTT_AT_MOST_ONCE : MQTT_AT_LEAST_ONCE;
        for (; size > 0x7F; size >>= 7)
            *at++ = (unsigned char)(size | 0x80);
        *at++ = (unsigned char)size;
        at = write_span(at, topic);
        if (window != NULL) {
            const int64_t id = next_packet_id(window, entry->body.size);
            if (id < 0) {
                Py_DECREF(joined);
                return NULL;
            }
            *at++ = (unsigned char)(id >> 8);
            *at++ = (unsigned char)id;
        }
        if (has_properties)
            *at++ = 0;
        at = write_span(at, entry->body);
    }
    return joined;
}

/* Return the QoS of the client's subscriptions to `name`, or -1 if Python must deliver to it or has raised an error. */
static int64_t granted_qos(const struct mqtt_client *client, PyObject *name)
{
    PyObject *subscriptions = AT(client->state, MqttSessionState, subscriptions);
    if (!IS(subscriptions, Subscriptions) || !IS_DICT(AT(subscriptions, Subscriptions, _options_cache)))
        return -1;
    PyObject *grant = Py_XNewRef(PyDict_GetItemWithError(AT(subscriptions, Subscriptions, _options_cache), name));
    if (grant == NULL && !PyErr_Occurred()) {
        const int collects = PyGC_Disable(); /* finalizers must not run in the middle of a batch */
        grant = CALL(options_for_channel, subscriptions, name);
        if (collects)
            PyGC_Enable();
    }
    const bool plain = IS(grant, DeliveryOptions) && AT(grant, DeliveryOptions, others) == Py_False &&
                       !span_of(AT(grant, DeliveryOptions, numbers)).size;
    const int64_t qos = plain ? count_of(AT(grant, DeliveryOptions, qos)) : -1;
    Py_XDECREF(grant);
    /* As in Python, mark the channel as ready for shared frames, which may be dropped if the client becomes slow. */
    PyObject *ready = AT(subscriptions, Subscriptions, ready), *outbound = client->outbound;
    if (!qos && IS_DICT(ready) && count_of(AT(outbound, OutboundPublishes, bytes_max)) == PACKET_BYTES_MAX &&
        PyDict_SetItem(ready, name, AT(outbound, OutboundPublishes, level)) < 0)
        return -1;
    return qos;
}

/* Fill in what all receivers share, unless an event has fields, which may become properties. Return -1 on error. */
static int examine(const struct batch *batch, struct mqtt_packets *made)
{
    made->examined = true;
    for (size_t each = 0; each < batch->count; each++) {
        if (batch->entries[each].fields.size)
            return 0;
        made->body_bytes_max = Py_MAX(made->body_bytes_max, batch->entries[each].body.size);
    }
    made->topic = PyObject_CallOneArg(shapes.mqtt_topic, AT(batch->route, CachedRoute, name));
    return made->topic == NULL ? -1 : 0;
}

/* Send a batch of events to `session`. Return LEFT unless it is an MQTT client that can take all of them now. */
enum outcome send_to_mqtt(const struct batch *batch, struct mqtt_packets *made, PyObject *session)
{
    struct mqtt_client client;
    if (batch->kind != EVENT || !find_writable(session, &client))
        return LEFT;
    if (!made->examined && examine(batch, made) < 0)
        return FAILED;
    const struct span topic = span_of(made->topic);
    const int64_t qos = topic.size ? granted_qos(&client, AT(batch->route, CachedRoute, name)) : -1;
    if (qos < 0)
        return PyErr_Occurred() ? FAILED : LEFT;
    const bool numbered = qos && !batch->first.unreliable;
    const int64_t packet_bytes = (int64_t)(EXTRA_BYTES_MAX + topic.size + made->body_bytes_max);
    if (packet_bytes > Py_MIN(count_of(AT(client.outbound, OutboundPublishes, bytes_max)), MQTT_LENGTH_MAX))
        return LEFT;
    /* Python shares a large body between receivers, whereas this would copy it for each. */
    if (numbered && (made->body_bytes_max > COPIED_BYTES_MAX || !has_room(client.window, batch)))
        return LEFT;
    PyObject **shared = made->joined + client.has_properties;
    if (!numbered && *shared == NULL)
        *shared = join_packets(batch, topic, client.has_properties, NULL);
    PyObject *packets =
        numbered ? join_packets(batch, topic, client.has_properties, client.window) : Py_XNewRef(*shared);
    const bool failed = packets == NULL || write_packets(session, &client, packets, batch->count) < 0;
    Py_XDECREF(packets);
    return failed ? FAILED : TAKEN;
}

void release_mqtt_packets(struct mqtt_packets *made)
{
    Py_XDECREF(made->topic);
    Py_XDECREF(made->joined[false]);
    Py_XDECREF(made->joined[true]);
}

/* Register each publication as pending and answer it, which lets Python keep the acknowledgements in order. */
static int acknowledge_in_python(struct run *run, PyObject *inbound, const struct receipts *receipts)
{
    int failed = 0;
    for (size_t each = 0; !failed && each < receipts->count; each++) {
        PyObject *id = PyLong_FromUnsignedLong(receipts->seqs[each]);
        PyObject *seq = id == NULL ? NULL : CALL(expect_reply, inbound, id);
        PyObject *fields = seq == NULL ? NULL : Py_BuildValue("{iL}", REACHED, (long long)receipts->reached[each]);
        failed = fields == NULL ? -1 : done(CALL(send_reply, run->hub, run->session, seq, fields));
        Py_XDECREF(id);
        Py_XDECREF(seq);
        Py_XDECREF(fields);
    }
    return failed;
}

/* Send PUBACK for a settled batch from an MQTT client. The receipts hold packet IDs. Return -1 on error. */
int acknowledge_mqtt(struct run *run, const struct receipts *receipts)
{
    PyObject *peer = AT(run->connection, Connection, peer), *mqtt = mqtt_of(peer);
    PyObject *inbound = mqtt == NULL ? NULL : AT(mqtt, MqttProtocol, _inbound), *metrics = AT(run->hub, Hub, metrics);
    if (!IS(inbound, InboundPublishes))
        return 0; /* the connection has closed, so the client will send the publications again */
    /* If the batch has changed a persistent session, a callback in `on_sent` delays the reply until that is stored. */
    PyObject *on_sent = AT(run->hub, Hub, on_sent);
    struct mqtt_client client;
    if (!is_exactly(on_sent, &PyTuple_Type) || PyTuple_GET_SIZE(on_sent) || !IS(metrics, Metrics) ||
        !find_writable(run->session, &client) || client.mqtt != mqtt ||
        !is_empty_dict(AT(inbound, InboundPublishes, _unacknowledged))) {
        Py_INCREF(inbound);
        const int failed = acknowledge_in_python(run, inbound, receipts);
        Py_DECREF(inbound);
        return failed;
    }
    unsigned char acks[ENTRIES_MAX * ACK_BYTES_MAX], *at = acks;
    for (size_t each = 0; each < receipts->count; each++) {
        const bool has_reason = client.has_properties && !receipts->reached[each];
        *at++ = MQTT_PUBACK;
        *at++ = 2 + has_reason;
        *at++ = (unsigned char)(receipts->seqs[each] >> 8);
        *at++ = (unsigned char)receipts->seqs[each];
        if (has_reason)
            *at++ = NO_SUBSCRIBERS;
    }
    PyObject *packets = bytes_of((struct span){acks, (size_t)(at - acks)});
    const int64_t count = (int64_t)receipts->count;
    const bool failed = packets == NULL || increase(&AT(client.state, MqttSessionState, last_request_seq), count) < 0 ||
                        advance(client.window, receipts->count) < 0 ||
                        count_in_row(AT(metrics, Metrics, frames_out), REPLY, count) < 0 ||
                        write_packets(run->session, &client, packets, receipts->count) < 0;
    Py_XDECREF(packets);
    return failed ? -1 : 0;
}
