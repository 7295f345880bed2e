/* Keeps every process of a benchmark in one session. The Makefile loads this library with LD_PRELOAD.
 *
 * Linux divides the processors equally among sessions, and only then among their processes. Each of z4's peers and
 * each backend of PostgreSQL starts a session, whereas RabbitMQ and etcd would share one with all their clients.
 */
#include <unistd.h>

/* The callers still get a process group, which they need to signal their own children. */
pid_t setsid(void) {
    if (setpgid(0, 0) != 0) {
        return -1;
    }
    return getpid();
}
