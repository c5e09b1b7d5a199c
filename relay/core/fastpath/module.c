/* Defines the module relay.core.fastpath._lane, and finds the slot offsets of the core's classes. */

#include "lane.h"

#include <structmember.h>

#define VERSION 15 /* must match VERSION in relay/core/fastpath/extension.py */

struct shapes shapes;

int increase(PyObject **place, int64_t more)
{
    if (!more)
        return 0;
    const int64_t before = count_of(*place);
    PyObject *sum = PyLong_FromLongLong(before < 0 ? more : before + more);
    if (sum != NULL && before < 0) /* not a plain count, so use Python's addition */
        Py_SETREF(sum, PyNumber_Add(*place == NULL ? Py_None : *place, sum));
    if (sum == NULL)
        return -1;
    Py_XSETREF(*place, sum);
    return 0;
}

static PyTypeObject *class_of(PyObject *classes, const char *name)
{
    PyObject *found = PyDict_GetItemString(classes, name);
    if (found != NULL && PyType_Check(found))
        return (PyTypeObject *)found;
    PyErr_Format(PyExc_TypeError, "the class %s is missing", name);
    return NULL;
}

/* Return the offset of the slot `name` in instances of `type`, or -1 on error. */
static Py_ssize_t place_of(PyTypeObject *type, const char *name)
{
    PyObject *found = PyObject_GetAttrString((PyObject *)type, name);
    if (found == NULL)
        return -1;
    Py_ssize_t place = -1;
    if (Py_IS_TYPE(found, &PyMemberDescr_Type) && PyType_IsSubtype(type, PyDescr_TYPE(found)) &&
        ((PyMemberDescrObject *)found)->d_member->type == T_OBJECT_EX)
        place = ((PyMemberDescrObject *)found)->d_member->offset;
    else
        PyErr_Format(PyExc_TypeError, "%s.%s is not a slot", type->tp_name, name);
    Py_DECREF(found);
    return place;
}

#define FIND_CLASS(type)                                                                                              \
    if ((found.type = class_of(classes, #type)) == NULL)                                                               \
        return NULL;
#define FIND_SLOT(type, slot)                                                                                         \
    if ((found.type##_##slot = place_of(found.type, #slot)) < 0)                                                       \
        return NULL;
#define KEEP_CLASS(type) Py_INCREF(found.type);

PyDoc_STRVAR(prepare_doc,
             "prepare(classes)\n--\n\n"
             "Look up the slots of the core's classes, given by name. Until then, no object uses the fast path.");

static PyObject *prepare(PyObject *module, PyObject *classes)
{
    if (!PyDict_CheckExact(classes)) {
        PyErr_SetString(PyExc_TypeError, "prepare(dict)");
        return NULL;
    }
    struct shapes found = shapes;
    CLASSES(FIND_CLASS)
    SLOTS(FIND_SLOT)
    if (shapes.FastPath != NULL) {
        PyErr_SetString(PyExc_RuntimeError, "the fast path is already prepared"); /* a run may be in progress */
        return NULL;
    }
    CLASSES(KEEP_CLASS)
    shapes = found;
    Py_RETURN_NONE;
}

PyDoc_STRVAR(prepare_mqtt_doc,
             "prepare_mqtt(classes, names, topic)\n--\n\n"
             "Like prepare, for the classes of the MQTT adapter, which is loaded on demand. The dict names maps valid\n"
             "topics to channels, and topic(channel) returns an encoded topic.");

static PyObject *prepare_mqtt(PyObject *module, PyObject *args)
{
    PyObject *classes;
    struct shapes found = shapes;
    if (!PyArg_ParseTuple(args, "O!O!O", &PyDict_Type, &classes, &PyDict_Type, &found.mqtt_names, &found.mqtt_topic))
        return NULL;
    MQTT_CLASSES(FIND_CLASS)
    MQTT_SLOTS(FIND_SLOT)
    if (shapes.MqttProtocol != NULL) {
        PyErr_SetString(PyExc_RuntimeError, "the fast path is already prepared for MQTT");
        return NULL;
    }
    MQTT_CLASSES(KEEP_CLASS)
    Py_INCREF(found.mqtt_names);
    Py_INCREF(found.mqtt_topic);
    shapes = found;
    Py_RETURN_NONE;
}

PyDoc_STRVAR(run_mqtt_doc,
             "run_mqtt(lane, connection, data, size_max)\n--\n\n"
             "Handle the plain PUBLISH and PUBACK packets at the start of data. Return the offset of the first packet\n"
             "that Python must handle, or that follows the end of the connection's turn.");

PyDoc_STRVAR(run_doc,
             "run(lane, connection, data, size_max, masked)\n--\n\n"
             "Handle the frames in data, or pass them to connection.receive. If masked is true, each is a WebSocket\n"
             "message from a client, in the encoding of the connection's peer. Return the offset of the first frame\n"
             "that is incomplete, invalid, larger than size_max or another type of WebSocket frame, or that follows\n"
             "the closing of the peer or the end of the connection's turn.");

PyDoc_STRVAR(arrive_doc,
             "arrive(lane, link, batch, at, origins, targets, failed)\n--\n\n"
             "Handle the plain messages in another node's batch, from offset at. Exceptions are passed to failed.\n"
             "origins maps encoded origins to realm and sender, and targets maps encoded targets to type, name and\n"
             "deadline. Return the start and end of the records that Python must handle next.");

PyDoc_STRVAR(spread_doc,
             "spread(message, receivers, skip, key, flags, cost, kept_bytes_max, frames, others)\n--\n\n"
             "Run the loop of Hub.deliver over the dict receivers, appending those that Python must handle to others.\n"
             "frames maps encodings to the encoded message. Return the number of receivers reached and the bytes\n"
             "sent. cost is used as in release.");

PyDoc_STRVAR(release_doc,
             "release(kept, count, cost)\n--\n\n"
             "Pop count messages from the left of the deque kept, and return their total cost. cost(message) is\n"
             "called for all but session frames whose fields are only numbers and strings.");

static PyMethodDef methods[] = {
    {"prepare", prepare, METH_O, prepare_doc},
    {"prepare_mqtt", prepare_mqtt, METH_VARARGS, prepare_mqtt_doc},
    {"run_mqtt", (PyCFunction)(void (*)(void))lane_run_mqtt, METH_FASTCALL, run_mqtt_doc},
    {"run", (PyCFunction)(void (*)(void))lane_run, METH_FASTCALL, run_doc},
    {"arrive", (PyCFunction)(void (*)(void))lane_arrive, METH_FASTCALL, arrive_doc},
    {"spread", (PyCFunction)(void (*)(void))lane_spread, METH_FASTCALL, spread_doc},
    {"release", (PyCFunction)(void (*)(void))lane_release, METH_FASTCALL, release_doc},
    {NULL, NULL, 0, NULL},
};

static struct PyModuleDef definition = {
    PyModuleDef_HEAD_INIT,
    .m_name = "relay.core.fastpath._lane",
    .m_doc = "The C fast path for routing messages. See relay.core.fastpath.route_cache.",
    .m_size = -1, /* `shapes` is global to the process */
    .m_methods = methods,
};

static int find_constants(void)
{
#define X(name)                                                                                                       \
    if ((shapes.name = PyUnicode_InternFromString(#name)) == NULL)                                                     \
        return -1;
    NAMES(X)
#undef X
    PyObject *collections = PyImport_ImportModule("collections");
    PyObject *deque = collections == NULL ? NULL : PyObject_GetAttrString(collections, "deque");
    Py_XDECREF(collections);
    shapes.deque = (PyTypeObject *)deque;
    const bool found = deque != NULL && (shapes.append = PyObject_GetAttrString(deque, "append")) != NULL &&
                       (shapes.popleft = PyObject_GetAttrString(deque, "popleft")) != NULL &&
                       (shapes.zero = PyLong_FromLong(0)) != NULL && (shapes.nobody = PyDict_New()) != NULL &&
                       (shapes.nothing = PyUnicode_FromString("")) != NULL;
    return found ? 0 : -1;
}

PyMODINIT_FUNC PyInit__lane(void)
{
    PyObject *module = find_constants() < 0 ? NULL : PyModule_Create(&definition);
    if (module != NULL && PyModule_AddIntConstant(module, "VERSION", VERSION) < 0)
        Py_CLEAR(module);
    return module;
}
