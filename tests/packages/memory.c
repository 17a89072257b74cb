// Compares the functions in .ci/packages/memory.c with loops over single bytes. Their memory lies between two pages that
// cannot be read or written.

#include <assert.h>
#include <string.h>
#include <sys/mman.h>

// A multiple of each size of pages.
enum { SIZE = 1 << 16 };

static unsigned char *guarded_memory(void) {
    unsigned char *all = mmap(NULL, 3 * SIZE, PROT_NONE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
    assert(all != MAP_FAILED && mprotect(all + SIZE, SIZE, PROT_READ | PROT_WRITE) == 0);
    return all + SIZE;
}

static unsigned char pattern(size_t at) { return at % 251; }

// Moves bytes within the first `size` bytes of `area`. All others must stay as they are.
static void check_move(unsigned char *area, size_t size, size_t to, size_t from, size_t length) {
    for (size_t at = 0; at < size; at++) area[at] = pattern(at);
    assert(memmove(area + to, area + from, length) == area + to);
    for (size_t at = 0; at < size; at++) assert(area[at] == pattern(at >= to && at < to + length ? at - to + from : at));
}

// Only the first byte that differs may decide, and it has no sign.
static void check_compare(unsigned char *low, unsigned char *high, size_t length) {
    for (size_t at = 0; at < length; at++) low[at] = high[at] = pattern(at);
    assert(memcmp(low, high, length) == 0 && bcmp(low, high, length) == 0);
    for (size_t at = length; at-- > 0;) {
        low[at] = 0x7f, high[at] = 0x80;
        assert(memcmp(low, high, length) < 0 && memcmp(high, low, length) > 0 && bcmp(low, high, length) != 0);
        low[at] = 0xff, high[at] = 0;
    }
}

int main(void) {
    unsigned char *first = guarded_memory(), *second = guarded_memory();
    for (size_t length = 0; length < 5000; length += length < 300 || (length >= 2000 && length < 2050) ? 1 : 850) {
        check_compare(first, second + SIZE - length, length);
        check_compare(first + SIZE - length, second, length);
        assert(memcpy(second + SIZE - length, first, length) == second + SIZE - length);
        for (size_t at = 0; at < length; at++) assert(second[SIZE - length + at] == first[at]);
        // Source and target overlap much, a little, and not at all.
        for (size_t distance = 0; distance < length + 3; distance += distance < 130 || distance + 5 > length ? 1 : 3) {
            size_t size = length + distance;
            check_move(first, size, 0, distance, length);
            check_move(first + SIZE - size, size, distance, 0, length);
        }
    }
    return 0;
}
