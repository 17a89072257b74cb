// Preloaded into a server, this delays its syncs. The file in SYNC_DELAY_FILE has the microseconds as a 64-bit number.
#include <fcntl.h>
#include <stdint.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <unistd.h>

static const volatile uint64_t *micros;

[[gnu::constructor]] static void map_delay() {
    micros = mmap(nullptr, sizeof *micros, PROT_READ, MAP_SHARED, open(getenv("SYNC_DELAY_FILE"), O_RDONLY), 0);
}

int fdatasync(int file) {
    usleep(*micros);
    return syscall(SYS_fdatasync, file);
}
