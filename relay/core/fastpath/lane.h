/* The lane: the frames that most traffic consists of, from the bytes of one read to the outboxes of their receivers,
 * on the core's own tables. relay/core/fastpath/route_cache.py decides; docs/speed.md has the whole.
 *
 * What holds in all of its files:
 *
 * - A frame is carried out as a whole or not at all: all is looked at before anything is changed. What is not carried
 *   out goes to Connection.receive, which also says what is wrong with it.
 * - An object's type is checked before its slots are touched, and a slot's value before it is used.
 * - No Python that changes the core runs while a batch is open: `settle` comes before it, and `look` again behind it.
 * - Nothing is kept from one read to the next, but for the places of the slots.
 */

#ifndef RELAY_LANE_H
#define RELAY_LANE_H

#define PY_SSIZE_T_CLEAN
#include <Python.h>

#include "../../wire/frames.h"

enum { PUSH = 16, PULL = 17, REPLY = 18, PUBLISH = 32, EVENT = 33 }; /* relay/wire/kinds.py */
enum { USER = 6, DEADLINE_MS = 20 };
enum { BINARY_STREAM = 0, WS_BINARY = 4 }; /* relay/wire/contracts.py */
enum { OPEN = 2 };                         /* relay/core/sessions/connection.py */
enum { KEPT_OVERHEAD = 128 };              /* relay/core/sessions/session.py */

/* --- the classes of the core, and the slots of each that are used here ------------------------------------------- */

#define CLASSES(X)                                                                                                    \
    X(FastPath) X(CachedRoute) X(Connection) X(Session) X(Identity) X(Hub) X(Metrics) X(Realm) X(Procedure) X(Registration)      \
    X(RoutedCall) X(BufferedPeer) X(Outbox) X(WriteThroughOutbox) X(Message) X(Sender) X(EmptyResumeBuffer) X(RelayError)

#define SLOTS(X)                                                                                                      \
    X(FastPath, hub) X(FastPath, config) X(FastPath, routes) X(FastPath, held) X(FastPath, storing) X(FastPath, calls_max)                     \
    X(FastPath, asked_bytes_max) X(FastPath, kept_bytes_max) X(FastPath, report_bytes)                                             \
    X(CachedRoute, name) X(CachedRoute, allowed) X(CachedRoute, plain) X(CachedRoute, echo) X(CachedRoute, local) X(CachedRoute, direct) X(CachedRoute, durable) \
    X(Connection, heard) X(Connection, state) X(Connection, _pace) X(Connection, session) X(Connection, peer)          \
    X(Session, ended) X(Session, moving) X(Session, stored) X(Session, peer) X(Session, identity) X(Session, sender)   \
    X(Session, realm) X(Session, sent) X(Session, unacked) X(Session, unacked_bytes) X(Session, received)              \
    X(Session, received_bytes) X(Session, calls) X(Session, pending) X(Session, next_seq) X(Session, asked_bytes)      \
    X(Identity, permissions)                                                                                           \
    X(Hub, config) X(Hub, hooks) X(Hub, metrics) X(Hub, local) X(Hub, elsewhere) X(Hub, on_accepted) X(Hub, on_sent)   \
    X(Hub, on_delivered) X(Hub, realms)                                                                                \
    X(Metrics, frames_in) X(Metrics, bytes_in) X(Metrics, frames_out) X(Metrics, bytes_out) X(Metrics, delivered)      \
    X(Realm, name) X(Realm, users) X(Realm, procedures) X(Procedure, providers)                                        \
    X(Registration, session) X(Registration, pending) X(Registration, pending_max)                                     \
    X(RoutedCall, bucket) X(RoutedCall, hub) X(RoutedCall, caller) X(RoutedCall, seq) X(RoutedCall, done)              \
    X(RoutedCall, provider) X(RoutedCall, provider_seq) X(RoutedCall, registration) X(RoutedCall, index)               \
    X(RoutedCall, open) X(RoutedCall, asked)                                                                           \
    X(BufferedPeer, encoding) X(BufferedPeer, encode) X(BufferedPeer, outbox) X(BufferedPeer, send) X(BufferedPeer, ended) X(Outbox, paused)         \
    X(Outbox, _write) X(Message, kind) X(Message, body) X(Message, seq) X(Message, fields) X(Sender, binary)

/* Names of the methods and attributes that are asked for by name. */
#define NAMES(X)                                                                                                      \
    X(receive) X(decode) X(refresh) X(learn) X(permits) X(members) X(choose) X(ask) X(watch) X(rest) X(answer)         \
    X(conclude) X(store) X(count_bytes) X(before_message) X(after_message) X(push) X(is_elsewhere)

struct shapes {
#define X(type) PyTypeObject *type;
    CLASSES(X)
#undef X
#define X(type, slot) Py_ssize_t type##_##slot;
    SLOTS(X)
#undef X
#define X(name) PyObject *name;
    NAMES(X)
#undef X
    PyTypeObject *deque;
    PyObject *append, *popleft, *zero, *nothing; /* two methods of deque, 0 and "" */
};
extern struct shapes shapes;

/* A slot of an object that is known to be of `type`; NULL while nothing was put there. */
#define AT(object, type, slot) (*(PyObject **)((char *)(object) + shapes.type##_##slot))
#define IS(object, type) is_exactly(object, shapes.type)
#define IS_A(object, type) is_kind_of(object, shapes.type)
#define IS_DICT(object) is_exactly(object, &PyDict_Type)
#define IS_BYTES(object) is_exactly(object, &PyBytes_Type)
/* A method by its name; the first argument is whose. */
#define CALL(name, ...)                                                                                               \
    PyObject_VectorcallMethod(shapes.name, (PyObject *[]){__VA_ARGS__},                                                \
                              sizeof((PyObject *[]){__VA_ARGS__}) / sizeof(PyObject *), NULL)

static inline bool is_exactly(PyObject *object, PyTypeObject *type)
{
    return object != NULL && Py_TYPE(object) == type;
}

static inline bool is_kind_of(PyObject *object, PyTypeObject *type)
{
    return object != NULL && type != NULL && (Py_TYPE(object)->tp_base == type || PyObject_TypeCheck(object, type));
}

/* More than any count or limit here; what is added to less cannot overflow. */
#define COUNT_MAX (INT64_MAX / 2)

/* A count; -1 for anything but an int from 0 to COUNT_MAX. */
static inline int64_t count_of(PyObject *object)
{
    int overflow;
    if (!is_exactly(object, &PyLong_Type))
        return -1;
    /* Fast path: one digit, without a call. A read asks some forty times. */
#if PY_VERSION_HEX < 0x030C0000
    if (Py_SIZE(object) == 0 || Py_SIZE(object) == 1)
        return Py_SIZE(object) ? ((PyLongObject *)object)->ob_digit[0] : 0;
#else
    if (PyUnstable_Long_IsCompact((PyLongObject *)object))
        return Py_MAX(-1, PyUnstable_Long_CompactValue((PyLongObject *)object));
#endif
    const long long value = PyLong_AsLongLongAndOverflow(object, &overflow);
    return overflow || value < 0 || value > COUNT_MAX ? -1 : value;
}

/* Throws away what a call has returned; -1 when it has raised. */
static inline int done(PyObject *result)
{
    Py_XDECREF(result);
    return result == NULL ? -1 : 0;
}

/* `*place += more`; -1 with an exception. */
int increase(PyObject **place, int64_t more);

/* --- one read ---------------------------------------------------------------------------------------------------- */

/* A frame as it came, without its mask. The bytes last as long as the run. */
struct frame {
    unsigned kind, codec, flags;
    uint32_t seq;
    const unsigned char *name, *fields, *body;
    size_t name_bytes, field_bytes, body_bytes;
    PyObject *whole; /* the body, where it is an object already; else NULL */
};

/* A frame that leaves: what it does not share with the others of its batch. */
struct entry {
    unsigned codec;
    uint32_t seq;
    PyObject *number; /* seq as an int, owned; NULL: there is none yet */
    PyObject *whole;
    const unsigned char *fields, *body;
    size_t field_bytes, body_bytes;
};

#define ENTRIES_MAX 64
#define BATCH_BYTES_MAX 65536 /* what an outbox joins, too: so much at most goes to a peer without a look at it */

/* Frames in a row that go to the same receivers by the same route. They are written, kept and counted together. */
struct batch {
    size_t count;
    PyObject *to;    /* owned: a session, a dict of them, or None for a store; NULL while the batch is empty */
    PyObject *route; /* owned; NULL for replies */
    PyObject *skip;  /* who of `to` gets none */
    unsigned kind;
    struct frame first; /* as it came; of kind 0 where that is counted already */
    size_t body_bytes;
    struct entry entries[ENTRIES_MAX];
};

/* All objects are owned, but for `lane` and `connection`, which are arguments. */
struct run {
    PyObject *lane, *connection, *hub;
    bool looked;       /* since Python ran last; then the following are as they are now */
    PyObject *session; /* NULL: all goes the long way */
    bool storing;      /* some of its frames are under way to a store: only more for a store may follow */
    int64_t calls_max, asked_bytes_max, kept_bytes_max, report_bytes;
    PyObject *route; /* of the frame `routed` */
    struct frame routed;
    PyObject *bucket; /* of the wheel, for pulls with this deadline */
    int64_t deadline_ms;
    struct batch batch;
};

/* What became of a frame. AGAIN: nothing yet, the batch before it has to be settled. PASSED: other nodes have it,
 * and nothing is left to do. */
enum outcome { FAILED = -1, LEFT, TAKEN, AGAIN, PASSED };

/* reading.c */
PyObject *lane_run(PyObject *module, PyObject *const *args, Py_ssize_t count);
int look(struct run *run);
enum outcome find_route(struct run *run, const struct frame *frame);
enum outcome permitted(struct run *run, PyObject *user);

/* calls.c */
enum outcome pull(struct run *run, const struct frame *frame);
enum outcome reply(struct run *run, const struct frame *frame);

/* tells.c */
enum outcome tell(struct run *run, const struct frame *frame);
int store(struct run *run, PyObject *sender);

/* links.c */
enum outcome ask_elsewhere(struct run *run, const struct frame *frame, PyObject *user, PyObject *to);
PyObject *lane_arrive(PyObject *module, PyObject *const *args, Py_ssize_t count);

/* batch.c */
PyObject *join(const struct batch *batch, size_t first, size_t count, PyObject *sender, enum framing framing);
PyObject *straight(PyObject *session, int64_t kept_bytes, int64_t kept_bytes_max);
PyObject *shortcut(PyObject *peer);
enum outcome make_room(struct run *run, const struct frame *frame, PyObject *to, PyObject *route, unsigned kind);
void add_entry(struct run *run, const struct frame *frame, uint32_t seq, PyObject *number, bool with_fields);
bool brings_report(const struct run *run, const struct frame *frame);
int count_arrived(struct run *run, const struct frame *first, size_t frames, size_t body_bytes);
int64_t settle(struct run *run);
int64_t settle_from(struct run *run, PyObject *sender);
void empty(struct batch *batch);

/* keeping.c */
bool can_keep(PyObject *session, int64_t kept_bytes, int64_t kept_bytes_max);
int keep(PyObject *session, PyObject *const *messages, size_t count, int64_t kept_bytes);
int64_t cost_of(PyObject *message, PyObject *cost);
PyObject *lane_release(PyObject *module, PyObject *const *args, Py_ssize_t count);

/* spread.c */
PyObject *lane_spread(PyObject *module, PyObject *const *args, Py_ssize_t count);

#endif
