/* Encrypts and decrypts the records of an established TLS connection, for relay/protocols/tls_records.py.
 *
 * This is not linked with OpenSSL. It calls the copy that pyOpenSSL uses, through function pointers. Each function
 * takes `handles`, the bytes of a `struct handles`, and trusts its caller that they are valid. */

#define PY_SSIZE_T_CLEAN
#include <Python.h>
#include <stdbool.h>

#define RECORD_BYTES 16384 /* the most plaintext in one record */
#define RECORD_OVERHEAD 64 /* what a record usually adds at most; only used to estimate the size of the output */
#define SMALL_BYTES 4096   /* reads up to this size are decrypted on the stack */
#define SSL_ERROR_WANT_READ 2

/* In the order of _FUNCTIONS in tls_records.py. */
struct openssl {
    int (*SSL_read)(void *ssl, void *buffer, int size);
    int (*SSL_write)(void *ssl, const void *data, int size);
    int (*BIO_read)(void *bio, void *buffer, int size);
    int (*BIO_write)(void *bio, const void *data, int size);
    long (*BIO_get_mem_data)(void *bio, char **data);
    int (*SSL_get_error)(const void *ssl, int result);
};

struct handles {
    const struct openssl *openssl;
    void *ssl, *incoming, *outgoing; /* the connection and its two memory BIOs */
};

static bool read_arguments(PyObject *const *args, Py_ssize_t count, struct handles *handles)
{
    if (count != 2 || !PyBytes_Check(args[0]) || PyBytes_GET_SIZE(args[0]) != sizeof *handles ||
        !PyBytes_Check(args[1])) {
        PyErr_SetString(PyExc_TypeError, "expected the handles of a TLS connection, and bytes");
        return false;
    }
    memcpy(handles, PyBytes_AS_STRING(args[0]), sizeof *handles);
    return true;
}

static Py_ssize_t buffered(const struct handles *handles, void *bio)
{
    char *unused;
    return handles->openssl->BIO_get_mem_data(bio, &unused);
}

/* Return the tuple (data, number), stealing the reference to `data`, which is NULL after an error. */
static PyObject *result_of(PyObject *data, Py_ssize_t number)
{
    PyObject *second = data == NULL ? NULL : PyLong_FromSsize_t(number);
    PyObject *pair = second == NULL ? NULL : PyTuple_Pack(2, data, second);
    Py_XDECREF(data);
    Py_XDECREF(second);
    return pair;
}

PyObject *tls_decrypt(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    struct handles handles;
    if (!read_arguments(args, count, &handles))
        return NULL;
    const struct openssl *openssl = handles.openssl;
    const char *data = PyBytes_AS_STRING(args[1]);
    const Py_ssize_t size = PyBytes_GET_SIZE(args[1]);
    /* Plaintext is shorter than its records, and OpenSSL may already hold a part of the first one. */
    const Py_ssize_t capacity = size + buffered(&handles, handles.incoming) + RECORD_BYTES + 1;
    char small[SMALL_BYTES + RECORD_BYTES];
    PyObject *plain = NULL;
    if (capacity > (Py_ssize_t)sizeof small && (plain = PyBytes_FromStringAndSize(NULL, capacity)) == NULL)
        return NULL;
    char *const out = plain == NULL ? small : PyBytes_AS_STRING(plain);
    Py_ssize_t used = 0;
    int status = 1;
    /* A memory BIO never shrinks, so give it one record's worth at a time. */
    for (Py_ssize_t at = 0; at < size && status > 0; at += RECORD_BYTES) {
        const int piece = (int)Py_MIN(size - at, RECORD_BYTES);
        if (openssl->BIO_write(handles.incoming, data + at, piece) != piece) {
            Py_XDECREF(plain);
            return PyErr_NoMemory();
        }
        while ((status = openssl->SSL_read(handles.ssl, out + used, (int)Py_MIN(capacity - used, INT_MAX))) > 0) {
            used += status;
            if (!buffered(&handles, handles.incoming))
                break; /* saves a call that would only report the lack of input */
        }
        if (status <= 0 && openssl->SSL_get_error(handles.ssl, status) == SSL_ERROR_WANT_READ)
            status = 1;
    }
    if (plain != NULL && _PyBytes_Resize(&plain, used) < 0)
        return NULL;
    return result_of(plain == NULL ? PyBytes_FromStringAndSize(small, used) : plain, Py_MIN(status, 1));
}

PyObject *tls_encrypt(PyObject *module, PyObject *const *args, Py_ssize_t count)
{
    struct handles handles;
    if (!read_arguments(args, count, &handles))
        return NULL;
    const char *data = PyBytes_AS_STRING(args[1]);
    const Py_ssize_t size = PyBytes_GET_SIZE(args[1]);
    PyObject *records = NULL;
    Py_ssize_t at = 0, used = 0;
    while (at < size) {
        const int taken = handles.openssl->SSL_write(handles.ssl, data + at, (int)Py_MIN(size - at, RECORD_BYTES));
        if (taken <= 0)
            break;
        at += taken;
        const Py_ssize_t ready = buffered(&handles, handles.outgoing);
        if (records == NULL || used + ready > PyBytes_GET_SIZE(records)) {
            const Py_ssize_t left = size - at, records_left = (left + taken - 1) / taken;
            const Py_ssize_t wanted = used + ready + left + Py_MIN(records_left * RECORD_OVERHEAD, size);
            if (records == NULL)
                records = PyBytes_FromStringAndSize(NULL, wanted);
            else
                _PyBytes_Resize(&records, wanted); /* sets it to NULL on error */
            if (records == NULL)
                return NULL;
        }
        const int got = handles.openssl->BIO_read(handles.outgoing, PyBytes_AS_STRING(records) + used, (int)ready);
        used += Py_MAX(got, 0);
    }
    if (records != NULL && _PyBytes_Resize(&records, used) < 0)
        return NULL;
    return result_of(records == NULL ? PyBytes_FromStringAndSize(NULL, 0) : records, at);
}
