// Replaces the functions of musl that copy and compare memory. `.ci/release` links this file before the C library.
//
// The server calls them all the time, mostly for less than 100 bytes. musl compares one byte at a time, and on x86_64 it
// copies with an instruction that is slow to start. These functions handle each length with a few wide loads, which may
// overlap. They need no more than the oldest processor of each architecture has.

#include <stddef.h>
#include <stdint.h>

#define AT_ANY_ADDRESS __attribute__((aligned(1), may_alias))
typedef uint16_t Bytes2 AT_ANY_ADDRESS;
typedef uint32_t Bytes4 AT_ANY_ADDRESS;
typedef uint64_t Bytes8 AT_ANY_ADDRESS;
typedef char Bytes16 __attribute__((vector_size(16))) AT_ANY_ADDRESS;
typedef char Bytes32 __attribute__((vector_size(32))) AT_ANY_ADDRESS;
typedef char Bytes64 __attribute__((vector_size(64))) AT_ANY_ADDRESS;

// Compares two numbers by their bytes in memory. Both architectures store the lowest byte first.
static int compare_bytes(uint64_t left, uint64_t right) {
    left = __builtin_bswap64(left);
    right = __builtin_bswap64(right);
    return (left > right) - (left < right);
}

int memcmp(const void *left_start, const void *right_start, size_t length) {
    const unsigned char *left = left_start, *right = right_start;
    if (length >= 8) {
        size_t last = length - 8;
        for (size_t at = 0; at < last; at += 8) {
            uint64_t a = *(const Bytes8 *)(left + at), b = *(const Bytes8 *)(right + at);
            if (a != b) return compare_bytes(a, b);
        }
        return compare_bytes(*(const Bytes8 *)(left + last), *(const Bytes8 *)(right + last));
    }
    if (length >= 4) {
        size_t last = length - 4;
        uint64_t a = *(const Bytes4 *)(left + last), b = *(const Bytes4 *)(right + last);
        return compare_bytes(*(const Bytes4 *)left | a << 32, *(const Bytes4 *)right | b << 32);
    }
    for (size_t at = 0; at < length; at++) {
        if (left[at] != right[at]) return left[at] - right[at];
    }
    return 0;
}

int bcmp(const void *, const void *, size_t) __attribute__((alias("memcmp")));

// On aarch64, musl copies fast.
#ifdef __x86_64__

// From this length on, the processor's own copy instruction is the fastest.
#define LONG_COPY_BYTES 2048

// Copies once to twice the size of `Type`. Reads before it writes, so `from` and `to` may overlap.
#define COPY_BOTH_ENDS(Type)                                                                    \
    do {                                                                                        \
        Type first = *(const Type *)from, last = *(const Type *)(from + length - sizeof(Type)); \
        *(Type *)to = first;                                                                    \
        *(Type *)(to + length - sizeof(Type)) = last;                                           \
    } while (0)

void *memmove(void *to_start, const void *from_start, size_t length) {
    char *to = to_start;
    const char *from = from_start;
    if (length <= 16) {
        if (length >= 8) COPY_BOTH_ENDS(Bytes8);
        else if (length >= 4) COPY_BOTH_ENDS(Bytes4);
        else if (length >= 2) COPY_BOTH_ENDS(Bytes2);
        else if (length == 1) *to = *from;
    } else if (length <= 32) {
        COPY_BOTH_ENDS(Bytes16);
    } else if (length <= 64) {
        COPY_BOTH_ENDS(Bytes32);
    } else if (length <= 128) {
        COPY_BOTH_ENDS(Bytes64);
    } else if ((uintptr_t)to - (uintptr_t)from < length) {
        // `to` begins within the source, so copy from the end.
        Bytes64 first = *(const Bytes64 *)from;
        for (; length > 64; length -= 64) {
            Bytes64 block = *(const Bytes64 *)(from + length - 64);
            *(Bytes64 *)(to + length - 64) = block;
        }
        *(Bytes64 *)to = first;
    } else if (length >= LONG_COPY_BYTES && (uintptr_t)from - (uintptr_t)to >= length) {
        __asm__ volatile("rep movsb" : "+D"(to), "+S"(from), "+c"(length) : : "memory");
    } else {
        Bytes64 last = *(const Bytes64 *)(from + length - 64);
        for (size_t at = 0; at < length - 64; at += 64) {
            Bytes64 block = *(const Bytes64 *)(from + at);
            *(Bytes64 *)(to + at) = block;
        }
        *(Bytes64 *)(to + length - 64) = last;
    }
    return to_start;
}

void *memcpy(void *, const void *, size_t) __attribute__((alias("memmove")));

#endif
