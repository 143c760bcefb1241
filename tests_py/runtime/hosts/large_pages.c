/* A preloaded library that gives the extension module the rules of a kernel with pages of PAGE_BYTES. */

#define _GNU_SOURCE
#include <dlfcn.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <unistd.h>

/* How many ranges the extension has released. */
_Atomic int released_ranges;

static int is_in_extension(void *address) {
    Dl_info info;
    return dladdr(address, &info) && strstr(info.dli_fname, "distributed_consistent_cache/_core");
}

long sysconf(int name) {
    long (*real)(int) = dlsym(RTLD_NEXT, "sysconf");

    if (name == _SC_PAGESIZE && is_in_extension(__builtin_return_address(0))) {
        return PAGE_BYTES;
    }
    return real(name);
}

int madvise(void *start, size_t bytes, int advice) {
    int (*real)(void *, size_t, int) = dlsym(RTLD_NEXT, "madvise");

    if (advice == MADV_DONTNEED && is_in_extension(__builtin_return_address(0))) {
        /* The kernel would refuse an unaligned start, and erase the rest of a partial page. */
        if ((uintptr_t)start % PAGE_BYTES != 0 || bytes % PAGE_BYTES != 0) {
            abort();
        }
        released_ranges++;
    }
    return real(start, bytes, advice);
}
