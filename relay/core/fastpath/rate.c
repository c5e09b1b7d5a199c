/* Applies a connection's rate limits to a batch. The Python equivalent is ConnectionRateLimiter.charge_message.
 *
 * A token bucket only fills between two charges, so its last balance is a lower bound that needs no clock. Frames
 * within that balance cannot exceed the limit, and are charged together. Any other frame takes the slow path, which
 * refills the buckets and, if necessary, pauses or closes the connection. */

#include "lane.h"

/* Return whether `bucket`, which is None if there is no limit, certainly holds `amount` tokens. */
static bool covers(PyObject *bucket, size_t amount)
{
    if (!IS(bucket, TokenBucket))
        return bucket == Py_None;
    PyObject *tokens = AT(bucket, TokenBucket, _tokens);
    return (is_exactly(tokens, &PyFloat_Type) ? PyFloat_AS_DOUBLE(tokens) : (double)count_of(tokens)) >= (double)amount;
}

/* Return whether the limits allow `frame` after the frames in the batch, which have not been charged yet. A frame
 * that joins the batch has the same name as they do. */
bool within_rate(const struct run *run, const struct frame *frame)
{
    PyObject *limiter = AT(run->connection, Connection, _rate_limiter);
    if (!IS(limiter, ConnectionRateLimiter))
        return limiter == Py_None;
    const size_t frames = run->batch.count + 1;
    const size_t content_bytes = run->batch.body_bytes + run->batch.field_bytes + frame->body.size + frame->field_bytes;
    return covers(AT(limiter, ConnectionRateLimiter, _frames), frames) &&
           covers(AT(limiter, ConnectionRateLimiter, _bytes),
                  content_bytes + frames * (frame->name.size + RATE_HEAD_BYTES));
}

/* Charge frames that `within_rate` has allowed, and that have the name of `first`. Return -1 on error. */
int charge(const struct run *run, const struct frame *first, size_t frames, size_t content_bytes)
{
    PyObject *limiter = AT(run->connection, Connection, _rate_limiter);
    if (!IS(limiter, ConnectionRateLimiter))
        return 0;
    PyObject *count = PyLong_FromSize_t(frames);
    PyObject *size = count == NULL ? NULL : PyLong_FromSize_t(content_bytes + frames * characters(first->name));
    const int failed = size == NULL ? -1 : done(CALL(charge, limiter, count, size));
    Py_XDECREF(count);
    Py_XDECREF(size);
    return failed;
}
