// Notes the first call of each function of the daemon, for scripts/layout. It is no part of a daemon that is shipped.
//
// Each line of the file FUNCTIONS begins with the offset of a function, which gets a breakpoint. The handler takes the
// breakpoint out again and appends the offset to the file CALLED, so the daemon soon runs at full speed.
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <signal.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/mman.h>
#include <ucontext.h>
#include <unistd.h>

enum { INT3 = 0xcc };

// The linker defines the beginning of the program in memory, and the end of its code.
extern unsigned char __ehdr_start[], etext[];

static unsigned char *original;
static int called;

static void on_breakpoint(int number, siginfo_t *info, void *context) {
    greg_t *next = &((ucontext_t *)context)->uc_mcontext.gregs[REG_RIP];
    *next -= 1;
    size_t offset = (unsigned char *)*next - __ehdr_start;
    __ehdr_start[offset] = original[offset];
    if (write(called, &offset, sizeof offset) != sizeof offset) abort();
}

__attribute__((constructor)) static void set_breakpoints(int count, char **arguments) {
    // A subcommand, such as a container's supervisor, is not the daemon.
    if (count > 1 && arguments[1][0] != '-') return;
    size_t size = etext - __ehdr_start, offset;
    struct sigaction action = {.sa_sigaction = on_breakpoint, .sa_flags = SA_SIGINFO};
    FILE *functions = fopen(FUNCTIONS, "r");
    called = open(CALLED, O_WRONLY | O_CREAT | O_APPEND | O_CLOEXEC, 0644);
    original = malloc(size);
    if (!functions || called < 0 || !original || sigaction(SIGTRAP, &action, NULL) ||
        mprotect(__ehdr_start, size, PROT_READ | PROT_WRITE | PROT_EXEC))
        err(1, "failed to set breakpoints");
    while (fscanf(functions, "%zx %*s", &offset) == 1) {
        original[offset] = __ehdr_start[offset];
        __ehdr_start[offset] = INT3;
    }
    fclose(functions);
}
