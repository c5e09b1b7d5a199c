/* Reads the most common MQTT packets. A plain PUBLISH becomes a frame, and takes the same route as relay's own.
 *
 * The Python equivalents are PacketFramer.next, InboundPublishes.convert_simple_publish and OutboundPublishes.acknowledged. */

#include "lane.h"

/* The consecutive publications that may share a batch, because they have the same topic and QoS. */
struct series {
    unsigned first;
    struct span topic;
    PyObject *name; /* owned: the topic's channel, whose bytes the frames refer to */
};

/* Set `*body` to the body of the packet at the start of `data`. Return false if it is incomplete or malformed. */
static bool next_packet(struct span data, struct span *body)
{
    size_t size = 0;
    for (size_t at = 1; at < data.size && at <= MQTT_LENGTH_BYTES_MAX; at++) {
        size |= (size_t)(data.at[at] & 0x7F) << 7 * (at - 1);
        if (data.at[at] < 0x80) {
            *body = (struct span){data.at + at + 1, size};
            return (at == 1 || data.at[at]) && size < data.size - at;
        }
    }
    return false;
}

/* Remove the first `size` bytes of `from`, and store them in `*taken`. Return false if there are too few. */
static bool take_bytes(struct span *from, size_t size, struct span *taken)
{
    if (size > from->size)
        return false;
    *taken = (struct span){from->at, size};
    *from = (struct span){from->at + size, from->size - size};
    return true;
}

/* Choose the frame's codec as payload.codec_of does. Return false if only Python can tell whether it is JSON. */
static bool guess_codec(struct frame *frame)
{
    const struct span body = frame->body;
    if (!body.size || memchr(body.at, 0, body.size) != NULL || !is_utf8(body)) {
        frame->codec = RAW;
    } else if (*body.at == '{' || *body.at == '[') {
        const unsigned char *const end = body.at + body.size, *const after = skip_value(body.at, end);
        frame->codec = JSON;
        frame->is_json = after == end; /* white space at the end must be removed for JSON clients */
        return after != NULL && skip_space(after, end) == end;
    } else {
        frame->codec = TEXT;
    }
    return true;
}

/* Fill in the zeroed `frame` except for its name. Its seq is the packet ID. Return false unless it is plain. */
static bool read_publish(unsigned first, struct span body, bool has_properties, struct span *topic, struct frame *frame)
{
    struct span part;
    if (!take_bytes(&body, 2, &part) || !take_bytes(&body, (size_t)read_number(part.at, 2), topic))
        return false;
    frame->kind = PUBLISH;
    frame->unreliable = first == MQTT_AT_MOST_ONCE;
    if (!frame->unreliable && (!take_bytes(&body, 2, &part) || !(frame->seq = (uint32_t)read_number(part.at, 2))))
        return false;
    if (has_properties && (!take_bytes(&body, 1, &part) || *part.at))
        return false;
    frame->body = body;
    return guess_codec(frame);
}

/* Settle the previous series and start another. Return LEFT if Python has not validated the topic yet. */
static enum outcome begin_series(struct run *run, struct series *series, unsigned first, struct span topic)
{
    if (settle(run) < 0)
        return FAILED;
    run->looked = false; /* the current route refers to the previous name */
    PyObject *key = bytes_of(topic);
    if (key == NULL)
        return FAILED;
    Py_XSETREF(series->name, Py_XNewRef(PyDict_GetItemWithError(shapes.mqtt_names, key)));
    Py_DECREF(key);
    series->first = first;
    series->topic = topic;
    return is_exactly(series->name, &PyUnicode_Type) ? TAKEN : PyErr_Occurred() ? FAILED : LEFT;
}

static enum outcome take_publish(struct run *run, PyObject *mqtt, struct series *series, unsigned first,
                                 struct span body)
{
    PyObject *inbound = AT(mqtt, MqttProtocol, _inbound);
    struct frame frame = {0};
    struct span topic;
    if (!IS(inbound, InboundPublishes) || AT(inbound, InboundPublishes, _can_use_topic_cache) != Py_True ||
        !read_publish(first, body, count_of(AT(inbound, InboundPublishes, level)) == MQTT_5, &topic, &frame))
        return LEFT;
    enum outcome outcome = TAKEN;
    if (series->first != first || !is_same(series->topic, topic))
        outcome = begin_series(run, series, first, topic);
    if (outcome != TAKEN)
        return outcome;
    Py_ssize_t size;
    if ((frame.name.at = (const unsigned char *)PyUnicode_AsUTF8AndSize(series->name, &size)) == NULL)
        return FAILED;
    frame.name.size = (size_t)size;
    frame.mqtt = true;
    return attempt(run, frame);
}

/* Remove `key` from `dict`, and return its value as a new reference. Return NULL if it is missing, or on error. */
static PyObject *pop(PyObject *dict, PyObject *key)
{
    PyObject *value = Py_XNewRef(PyDict_GetItemWithError(dict, key));
    if (value != NULL && PyDict_DelItem(dict, key) < 0)
        Py_CLEAR(value);
    return value;
}

/* Handle a PUBACK, if that only frees its packet ID: no state has to be stored, and no queued message is released. */
static enum outcome take_puback(struct run *run, PyObject *peer, struct span body)
{
    if (run->batch.count)
        return AGAIN;
    struct mqtt_client client;
    if (body.size != 2 || !read_number(body.at, 2) || !find_mqtt_client(peer, &client) ||
        AT(client.output, StreamOutput, session) != Py_None || AT(client.output, StreamOutput, on_state_changed) != Py_None ||
        !is_empty_dict(AT(client.state, MqttSessionState, shared)) ||
        !is_empty_dict(AT(client.state, MqttSessionState, outbound_qos2)))
        return LEFT;
    PyObject *window = client.window, *number = PyLong_FromUnsignedLongLong(read_number(body.at, 2));
    PyObject *position = number == NULL ? NULL : pop(AT(window, InflightWindow, _positions), number), *size = NULL;
    if (position != NULL && PyDict_DelItem(AT(window, InflightWindow, _unacked_numbers), position) == 0 &&
        (size = pop(AT(window, InflightWindow, _in_flight), position)) != NULL)
        increase(&AT(window, InflightWindow, _in_flight_bytes), -count_of(size));
    Py_XDECREF(number);
    Py_XDECREF(position);
    Py_XDECREF(size);
    return PyErr_Occurred() ? FAILED : TAKEN;
}

static enum outcome take_packet(struct run *run, PyObject *peer, struct series *series, unsigned first,
                                struct span body)
{
    for (;;) {
        PyObject *mqtt = mqtt_of(peer), *ended = AT(peer, BufferedPeer, ended);
        if (mqtt == NULL || !is_exactly(ended, &PyUnicode_Type) || PyUnicode_GET_LENGTH(ended))
            return LEFT;
        const enum outcome outcome = first == MQTT_PUBACK ? take_puback(run, peer, body)
                                                          : take_publish(run, mqtt, series, first, body);
        if (outcome == TAKEN || outcome == FAILED || !run->batch.count)
            return outcome;
        if (settle(run) < 0) /* the open batch may be what blocked the packet, so flush it and retry */
            return FAILED;
    }
}

/* Handle packets from the start of `data`. Return the offset of the first that is left to Python, or -1 on error. */
static Py_ssize_t read_packets(struct run *run, PyObject *peer, struct span data, size_t size_max)
{
    struct series series = {0};
    struct span left = data, body, packet;
    enum outcome outcome = TAKEN;
    Py_XSETREF(AT(run->connection, Connection, heard), Py_NewRef(Py_True));
    while (outcome == TAKEN && next_packet(left, &body)) {
        const unsigned first = *left.at;
        const size_t size = (size_t)(body.at - left.at) + body.size;
        if (size > size_max || (first != MQTT_AT_MOST_ONCE && first != MQTT_AT_LEAST_ONCE && first != MQTT_PUBACK))
            break;
        const int is_over = is_turn_over(run);
        if (is_over)
            outcome = is_over < 0 ? FAILED : LEFT;
        else if ((outcome = take_packet(run, peer, &series, first, body)) == TAKEN)
            take_bytes(&left, size, &packet);
    }
    const bool failed = outcome == FAILED || settle(run) < 0;
    Py_XDECREF(series.name);
    return failed ? -1 : (Py_ssize_t)(data.size - left.size);
}

PyObject *lane_run_mqtt(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    if (count != 4 || !IS(args[0], FastPath) || !IS(AT(args[0], FastPath, hub), Hub) || !IS_A(args[1], Connection) ||
        !IS_A(AT(args[1], Connection, peer), BufferedPeer) || !IS_BYTES(args[2]) || count_of(args[3]) < 0) {
        PyErr_SetString(PyExc_TypeError, "run_mqtt(FastPath, Connection of a BufferedPeer, bytes, int)");
        return NULL;
    }
    struct run run;
    start_run(&run, args[0], args[1]);
    PyObject *peer = Py_NewRef(AT(args[1], Connection, peer));
    const Py_ssize_t at = read_packets(&run, peer, span_of(args[2]), (size_t)count_of(args[3]));
    finish_run(&run);
    Py_DECREF(peer);
    return at < 0 ? NULL : PyLong_FromSsize_t(at);
}
