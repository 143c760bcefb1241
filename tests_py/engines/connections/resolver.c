/* Preloaded by test_names.py: resolves "cache.test" to the addresses in the file that DCC_TEST_HOSTS names,
   after DCC_TEST_LOOKUP_MS. */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <netdb.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int getaddrinfo(const char *name, const char *service, const struct addrinfo *hints, struct addrinfo **found) {
    __typeof__(getaddrinfo) *real = dlsym(RTLD_NEXT, "getaddrinfo");
    if (!name || strcmp(name, "cache.test")) return real(name, service, hints, found);
    if (getenv("DCC_TEST_LOOKUP_MS")) usleep(1000 * atoi(getenv("DCC_TEST_LOOKUP_MS")));
    FILE *hosts = fopen(getenv("DCC_TEST_HOSTS"), "r");
    if (!hosts) return EAI_FAIL;
    char address[64];
    struct addrinfo **end = found;
    *end = NULL;
    while (fscanf(hosts, "%63s", address) == 1 && real(address, service, hints, end) == 0)
        while (*end) end = &(*end)->ai_next;
    fclose(hosts);
    return *found ? 0 : EAI_NONAME;
}
