/*
 * A preloaded library that makes the disk of a process hang or slows it down.
 *
 * STALLS_DIRECTORY names a directory with control files, which a test creates and deletes:
 *
 *   syncs   Every sync blocks while the file exists.
 *   writes  Every write to a RocksDB write-ahead log blocks while the file exists.
 *   slow    Every sync is delayed by as many milliseconds as the file has bytes.
 *
 * Children of the process are not affected.
 */
#define _GNU_SOURCE
#include <dlfcn.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

static char syncs[PATH_MAX], writes[PATH_MAX], slow[PATH_MAX];

__attribute__((constructor)) static void start(void)
{
	const char *directory = getenv("STALLS_DIRECTORY");

	if (directory) {
		snprintf(syncs, sizeof syncs, "%s/syncs", directory);
		snprintf(writes, sizeof writes, "%s/writes", directory);
		snprintf(slow, sizeof slow, "%s/slow", directory);
	}
	unsetenv("LD_PRELOAD");
}

static void block_while_exists(const char *path)
{
	while (access(path, F_OK) == 0)
		usleep(20000);
}

static void before_sync(int file)
{
	struct stat status;

	block_while_exists(syncs);
	if (stat(slow, &status) == 0)
		for (off_t left_ms = status.st_size; left_ms > 0 && access(slow, F_OK) == 0; left_ms -= 50)
			usleep(50000);
}

static void before_write(int file)
{
	char link[64], target[PATH_MAX];
	ssize_t length;

	if (access(writes, F_OK) != 0)
		return;
	snprintf(link, sizeof link, "/proc/self/fd/%d", file);
	length = readlink(link, target, sizeof target);
	if (length > 4 && memcmp(target + length - 4, ".log", 4) == 0)
		block_while_exists(writes);
}

#define WRAP(result, name, before, parameters, arguments)          \
	result name parameters                                     \
	{                                                          \
		static result(*real) parameters;                   \
		if (!real)                                         \
			*(void **)&real = dlsym(RTLD_NEXT, #name); \
		before(file);                                      \
		return real arguments;                             \
	}

WRAP(int, fsync, before_sync, (int file), (file))
WRAP(int, fdatasync, before_sync, (int file), (file))
WRAP(ssize_t, write, before_write, (int file, const void *data, size_t size), (file, data, size))
