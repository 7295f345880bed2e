/* A clock that advances only when the program adds to `virtual_ns`, or when all its threads are idle.
 *
 * benchmarks/bytecodes.py loads this library with LD_PRELOAD.
 */
#define _GNU_SOURCE
#include <dirent.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

long long virtual_ns;

int clock_gettime(clockid_t clock, struct timespec *now) {
    int is_monotonic = clock == CLOCK_MONOTONIC || clock == CLOCK_MONOTONIC_COARSE || clock == CLOCK_BOOTTIME;
    if (clock == CLOCK_THREAD_CPUTIME_ID) {
        /* The peers order the work of connections by its CPU time, which differs between runs. */
        *now = (struct timespec){0};
        return 0;
    }
    if (!is_monotonic && clock != CLOCK_REALTIME) return syscall(SYS_clock_gettime, clock, now);
    /* Both clocks are far ahead of the kernel's, so a wait with an absolute deadline does not time out. */
    now->tv_sec = virtual_ns / 1000000000 + (is_monotonic ? 100000000 : 4000000000);
    now->tv_nsec = virtual_ns % 1000000000;
    return 0;
}

static int is_another_thread_busy(void) {
    DIR *threads = opendir("/proc/self/task");
    int is_busy = 0;
    for (struct dirent *entry; !is_busy && (entry = readdir(threads));) {
        int thread = atoi(entry->d_name);
        if (thread == 0 || thread == getpid()) continue;
        char path[32], status[64] = {0};
        snprintf(path, sizeof path, "%d/stat", thread);
        int file = openat(dirfd(threads), path, O_RDONLY);
        if (file < 0) continue;
        char *name_end = read(file, status, sizeof status - 1) > 0 ? strrchr(status, ')') : NULL;
        is_busy = name_end && name_end[2] != 'S';
        close(file);
    }
    closedir(threads);
    return is_busy;
}

int epoll_pwait(int file, struct epoll_event *events, int count, int timeout_ms, const sigset_t *signals) {
    if (gettid() != getpid()) return syscall(SYS_epoll_pwait, file, events, count, timeout_ms, signals, 8);
    /* The other threads finish first, so that the order of events does not depend on the scheduler. One scan
     * could miss a thread that is woken by a thread later in the list. */
    while (is_another_thread_busy() || is_another_thread_busy()) usleep(100);
    int ready = syscall(SYS_epoll_pwait, file, events, count, 0, signals, 8);
    if (ready == 0 && timeout_ms != 0) virtual_ns += (timeout_ms > 0 ? timeout_ms : 1) * 1000000LL;
    return ready;
}

int epoll_wait(int file, struct epoll_event *events, int count, int timeout_ms) {
    return epoll_pwait(file, events, count, timeout_ms, NULL);
}
