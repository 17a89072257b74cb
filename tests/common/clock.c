// Preloaded into a server, this shifts its wall clock. The file in CLOCK_SHIFT_FILE has the seconds as a 64-bit number.
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const volatile int64_t *shift;

[[gnu::constructor]] static void map_shift() {
    shift = mmap(nullptr, sizeof *shift, PROT_READ, MAP_SHARED, open(getenv("CLOCK_SHIFT_FILE"), O_RDONLY), 0);
}

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (result == 0 && clock == CLOCK_REALTIME && shift) {
        time->tv_sec += *shift;
    }
    return result;
}
