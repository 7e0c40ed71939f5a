// Shifts the wall clock of the programs on one node, because the nodes of a test cluster share the machine's clock. The dynamic
// linker loads this library into each of them (/etc/ld.so.preload). The monotonic clock stays correct, as when a time server
// changes the clock of a Pi.
#define _GNU_SOURCE
#include <fcntl.h>
#include <stdint.h>
#include <stdio.h>
#include <sys/mman.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static const int64_t no_offset = 0;
// Seconds that are added to the clock. The test changes them in a file that all programs of the node map.
static const volatile int64_t *offset = &no_offset;

__attribute__((constructor)) static void map_offset(void) {
  char host[65] = "", path[128];
  gethostname(host, sizeof host - 1);
  snprintf(path, sizeof path, "/usr/lib/bramble/clock-offset.%s", host);
  int file = open(path, O_RDONLY | O_CLOEXEC);
  if (file < 0) return;
  void *mapping = mmap(NULL, sizeof *offset, PROT_READ, MAP_SHARED, file, 0);
  close(file);
  if (mapping != MAP_FAILED) offset = mapping;
}

int clock_gettime(clockid_t clock, struct timespec *time) {
  int result = syscall(SYS_clock_gettime, clock, time);
  if (result == 0 && clock == CLOCK_REALTIME) time->tv_sec += *offset;
  return result;
}
