/* Framing helpers shared by the C extensions: binary frames (docs/reference/protocol.md) and the WebSocket frames that
 * carry them (RFC 6455 section 5.2). They do not use Python objects.
 *
 *     length u32 | kind u8 | codec u8 | flags u16 | seq u32 | name_bytes u8 | reserved u8 | field_bytes u16 | name | …
 *     0x82 | mask bit and size u8 | size u16 or u64, where that is 126 or 127 | mask, from a client | a frame, no length
 */

#ifndef RELAY_FRAMES_H
#define RELAY_FRAMES_H

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>
#include <string.h>

#define LENGTH_BYTES 4
#define HEADER_BYTES 12
#define STREAM_BYTES (LENGTH_BYTES + HEADER_BYTES)
#define NAME_BYTES_MAX 255
#define FIELD_HEAD_BYTES 3
#define FIELD_SECTION_BYTES_MAX 0xFFFF
#define MASK_BYTES 4
#define PREFIX_BYTES_MAX 10
#define WHOLE_TEXT 0x81 /* the first byte of a WebSocket frame that is a whole message */
#define WHOLE_BINARY 0x82

/* The prefix of an outgoing frame. The values match relay/wire/speedups.py. */
enum framing { ON_STREAM, ALONE, IN_WEBSOCKET };

static inline uint64_t read_number(const unsigned char *at, size_t bytes)
{
    uint64_t value = 0;
    for (size_t each = 0; each < bytes; each++)
        value = value << 8 | at[each];
    return value;
}

static inline unsigned char *write_number(unsigned char *at, uint64_t value, size_t bytes)
{
    for (size_t each = 0; each < bytes; each++)
        at[each] = (unsigned char)(value >> 8 * (bytes - 1 - each));
    return at + bytes;
}

/* Return the size of the prefix for a frame of `size` bytes. */
static inline size_t prefix_bytes(enum framing framing, size_t size)
{
    if (framing != IN_WEBSOCKET)
        return framing == ON_STREAM ? LENGTH_BYTES : 0;
    return size < 126 ? 2 : size < 65536 ? 4 : PREFIX_BYTES_MAX;
}

/* Write the prefix, and return the position of the frame. */
static inline unsigned char *write_prefix(unsigned char *at, enum framing framing, size_t size)
{
    if (framing != IN_WEBSOCKET)
        return framing == ON_STREAM ? write_number(at, size, LENGTH_BYTES) : at;
    at[0] = WHOLE_BINARY;
    at[1] = (unsigned char)(size < 126 ? size : size < 65536 ? 126 : 127);
    return size < 126 ? at + 2 : size < 65536 ? write_number(at + 2, size, 2) : write_number(at + 2, size, 8);
}

/* Write the header, and return the position of the name. */
static inline unsigned char *write_header(unsigned char *at, unsigned kind, unsigned codec, unsigned flags,
                                          uint32_t seq, size_t name_bytes, size_t field_bytes)
{
    at[0] = (unsigned char)kind;
    at[1] = (unsigned char)codec;
    write_number(at + 2, flags, 2);
    write_number(at + 4, seq, 4);
    at[8] = (unsigned char)name_bytes;
    at[9] = 0;
    return write_number(at + 10, field_bytes, 2);
}

/* Return the payload offset of the WebSocket frame at `at`, and set `size`. The mask precedes the payload. Return 0
 * unless the frame is complete in `left` bytes, is masked, and has a minimally encoded size of at most `size_max`. */
static inline size_t masked_payload(const unsigned char *at, size_t left, size_t size_max, size_t *size)
{
    if (left < 2 + MASK_BYTES || at[1] < 0x80)
        return 0;
    uint64_t length = at[1] & 0x7F;
    const size_t more = length < 126 ? 0 : length == 126 ? 2 : 8, begin = 2 + more + MASK_BYTES;
    if (left < begin)
        return 0;
    if (more) {
        length = more == 2 ? read_number(at + 2, 2) : read_number(at + 2, 8);
        if (length < (more == 2 ? 126u : 65536u))
            return 0;
    }
    if (length > left - begin || length > size_max)
        return 0;
    *size = (size_t)length;
    return begin;
}

/* RFC 6455 section 5.3, eight bytes at a time. */
static inline void unmask(unsigned char *to, const unsigned char *from, size_t size, const unsigned char *mask)
{
    uint32_t once;
    memcpy(&once, mask, MASK_BYTES);
    const uint64_t twice = (uint64_t)once << 32 | once;
    size_t at = 0;
    for (uint64_t word; size - at >= sizeof word; at += sizeof word) {
        memcpy(&word, from + at, sizeof word);
        word ^= twice;
        memcpy(to + at, &word, sizeof word);
    }
    for (; at < size; at++)
        to[at] = from[at] ^ mask[at % MASK_BYTES];
}

#endif
