/* Preloaded by benchmarks/sites.py. It delays and counts the syncs of a process, and can lead its connections through a relay. */
#define _GNU_SOURCE
#include <fcntl.h>
#include <netinet/in.h>
#include <stdlib.h>
#include <string.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <sys/uio.h>
#include <time.h>
#include <unistd.h>

#define ADD(counter, amount) __atomic_add_fetch(&(counter), amount, __ATOMIC_RELAXED)

/* The same fields as `Controls` in sites.py. Times are in nanoseconds, and `relayed` has a flag for each port. */
static volatile struct { long delay, stalled_until, syncs, writes, bytes; char relayed[1 << 16]; } *controls;

__attribute__((constructor)) static void map_controls(void) {
    int fd = open(getenv("SLOW_HOST"), O_RDWR);
    controls = mmap(0, sizeof *controls, PROT_READ | PROT_WRITE, MAP_SHARED, fd, 0);
    close(fd);
}

static void await_disk(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    long end = now.tv_sec * 1000000000 + now.tv_nsec + controls->delay;
    if (end < controls->stalled_until) end = controls->stalled_until;
    struct timespec until = {end / 1000000000, end % 1000000000};
    while (clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &until, 0)) {}
    ADD(controls->syncs, 1);
}

static ssize_t counted(int fd, ssize_t bytes) {
    struct stat file;
    if (bytes > 0 && !fstat(fd, &file) && S_ISREG(file.st_mode)) {
        ADD(controls->writes, 1);
        ADD(controls->bytes, bytes < 4096 ? 4096 : bytes); /* a disk writes whole pages */
        if (fcntl(fd, F_GETFL) & O_DSYNC) await_disk();    /* LMDB writes its meta page so */
    }
    return bytes;
}

int fsync(int fd) { await_disk(); return syscall(SYS_fsync, fd); }
int fdatasync(int fd) { await_disk(); return syscall(SYS_fdatasync, fd); }
ssize_t writev(int fd, const struct iovec *parts, int count) { return counted(fd, syscall(SYS_writev, fd, parts, count)); }
ssize_t pwrite(int fd, const void *data, size_t size, off_t at) { return counted(fd, syscall(SYS_pwrite64, fd, data, size, at)); }
ssize_t pwrite64(int fd, const void *data, size_t size, off64_t at) { return pwrite(fd, data, size, at); }

/* The relay listens on 127.0.0.2, at the ports that the nodes have on 127.0.0.1. gRPC maps IPv4 addresses into IPv6. */
int connect(int fd, __CONST_SOCKADDR_ARG address, socklen_t size) {
    union { struct sockaddr_storage any; struct sockaddr_in v4; struct sockaddr_in6 v6; } to = {0};
    memcpy(&to, address.__sockaddr__, size < sizeof to ? size : sizeof to);
    unsigned char *host = 0;
    if (to.any.ss_family == AF_INET) host = (unsigned char *)&to.v4.sin_addr;
    if (to.any.ss_family == AF_INET6 && IN6_IS_ADDR_V4MAPPED(&to.v6.sin6_addr)) host = to.v6.sin6_addr.s6_addr + 12;
    if (host && controls->relayed[ntohs(to.v4.sin_port)] && !memcmp(host, "\x7f\0\0\1", 4)) host[3] = 2;
    return syscall(SYS_connect, fd, &to, size);
}
