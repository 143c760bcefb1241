// Applies two rules of macOS to a Linux process that preloads this library.
//
// 1. Python has no vfork there, so `subprocess` and `multiprocessing` run the fork handlers.
// 2. Rust parks a thread on a libdispatch semaphore (std's thread_parking/darwin.rs). The first sleep gives it a Mach
//    port, which a child does not inherit, and libdispatch crashes on an invalid port (its shims/lock.c). So a child dies
//    of SIGTRAP if it wakes a thread that was parked in the parent, or if its own thread has parked there and parks again.
//
// Not imitated: on macOS, a contended `OnceLock` or `RwLock` parks too.
#define _GNU_SOURCE
#include <dlfcn.h>
#include <linux/futex.h>
#include <signal.h>
#include <stdarg.h>
#include <stdatomic.h>
#include <sys/syscall.h>
#include <unistd.h>

// On Linux, a parked thread waits on a futex with this value.
#define PARKED 0xffffffffu
#define SLEEPERS_MAX 1024

struct sleeper {
  _Atomic long futex;
  _Atomic pid_t process;
};

static struct sleeper sleepers[SLEEPERS_MAX];
static __thread pid_t last_parked_in;

static struct sleeper *begin_park(long futex) {
  if (last_parked_in && last_parked_in != getpid()) raise(SIGTRAP);
  last_parked_in = getpid();

  for (int i = 0; i < SLEEPERS_MAX; i++) {
    long unused = 0;
    if (atomic_compare_exchange_strong(&sleepers[i].futex, &unused, futex)) {
      sleepers[i].process = last_parked_in;
      return &sleepers[i];
    }
  }
  return NULL;
}

static void check_wake(long futex) {
  for (int i = 0; i < SLEEPERS_MAX; i++) {
    if (sleepers[i].futex != futex) continue;

    pid_t process = sleepers[i].process;
    if (process && process != getpid()) raise(SIGTRAP);
  }
}

pid_t vfork(void) { return fork(); }

long syscall(long number, ...) {
  static long (*real_syscall)(long, ...);
  if (!real_syscall) real_syscall = dlsym(RTLD_NEXT, "syscall");

  long args[6];
  va_list list;
  va_start(list, number);
  for (int i = 0; i < 6; i++) args[i] = va_arg(list, long);
  va_end(list);

  int operation = number == SYS_futex ? args[1] & FUTEX_CMD_MASK : -1;
  struct sleeper *sleeper = NULL;
  if (operation == FUTEX_WAIT_BITSET && (unsigned)args[2] == PARKED) sleeper = begin_park(args[0]);
  if (operation == FUTEX_WAKE) check_wake(args[0]);

  long result = real_syscall(number, args[0], args[1], args[2], args[3], args[4], args[5]);
  if (sleeper) {
    sleeper->process = 0;
    sleeper->futex = 0;
  }
  return result;
}
