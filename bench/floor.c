/* Measures the kernel's own cost for the load of bench/connections. It has the same sockets, processes, sizes and rate,
 * but only calls send and recv: there is no protocol, no heartbeat and no traffic between the senders. Linux only.
 *
 *     cc -O2 -o bench/.build/floor bench/floor.c && bench/.build/floor
 */

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <sched.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <time.h>
#include <unistd.h>

enum { PAIRS = 6, SOCKETS = 16667, MEMBERS = 200, RATE = 100000, FRAME_BYTES = 170, WARM_S = 2, MEASURED_S = 5 };

static volatile struct {
    int open;
    double begin;
    struct { double send_s, receive_s, latency_s, frames; } of[PAIRS];
} *shared;

static int must(int result, const char *what)
{
    if (result < 0) {
        perror(what);
        exit(1);
    }
    return result;
}

static double seconds(clockid_t clock)
{
    struct timespec now;
    clock_gettime(clock, &now);
    return now.tv_sec + now.tv_nsec / 1e9;
}

/* Send this pair's share of each publication to its sockets in turn. A frame starts with the time it was due. */
static void send_all(int pair, int listener)
{
    static int sockets[SOCKETS];
    for (int each = 0; each < SOCKETS; each++) {
        sockets[each] = must(accept(listener, NULL, NULL), "accept");
        setsockopt(sockets[each], IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
        setsockopt(sockets[each], SOL_SOCKET, SO_LINGER, &(struct linger){1, 0}, sizeof(struct linger));
    }
    __sync_fetch_and_add(&shared->open, 1);
    while (!shared->begin)
        usleep(10000);
    double before = 0, frame[FRAME_BYTES / sizeof(double) + 1] = {0};
    for (long number = 0, sent = 0; number < (WARM_S + MEASURED_S) * RATE / MEMBERS; number++) {
        const double due = frame[0] = shared->begin + (double)number * MEMBERS / RATE;
        clock_nanosleep(CLOCK_MONOTONIC, TIMER_ABSTIME, &(struct timespec){due, (due - (long)due) * 1e9}, NULL);
        if (number == WARM_S * RATE / MEMBERS)
            before = seconds(CLOCK_PROCESS_CPUTIME_ID);
        for (; sent < (number + 1) * MEMBERS / PAIRS; sent++)
            must(send(sockets[sent % SOCKETS], frame, FRAME_BYTES, 0), "send");
    }
    shared->of[pair].send_s = seconds(CLOCK_PROCESS_CPUTIME_ID) - before;
    sleep(1); /* closing is not measured */
}

static void receive_all(int pair, const struct sockaddr_in *to)
{
    const int epoll = must(epoll_create1(0), "epoll");
    must(sched_setscheduler(0, SCHED_BATCH, &(struct sched_param){0}), "scheduler"); /* like the generators */
    for (int each = 0; each < SOCKETS; each++) {
        const int made = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
        const struct sockaddr_in from = {AF_INET, 0, {htonl(0x7F010001 + pair * 256 + each % 4)}};
        must(bind(made, (const void *)&from, sizeof from), "bind");
        must(connect(made, (const void *)to, sizeof *to), "connect");
        must(epoll_ctl(epoll, EPOLL_CTL_ADD, made, &(struct epoll_event){EPOLLIN, {.fd = made}}), "epoll");
    }
    double before = 0, frame[FRAME_BYTES / sizeof(double) + 1];
    struct epoll_event ready[256];
    for (int count; (count = must(epoll_wait(epoll, ready, 256, 100), "epoll")) || !shared->of[pair].send_s;)
        for (int each = 0; each < count; each++) {
            if (recv(ready[each].data.fd, frame, FRAME_BYTES, 0) != FRAME_BYTES)
                exit(1);
            if (frame[0] < shared->begin + WARM_S)
                continue;
            before = before ? before : seconds(CLOCK_PROCESS_CPUTIME_ID);
            shared->of[pair].latency_s += seconds(CLOCK_MONOTONIC) - frame[0];
            shared->of[pair].frames++;
        }
    shared->of[pair].receive_s = seconds(CLOCK_PROCESS_CPUTIME_ID) - before;
    sleep(2);
}

int main(void)
{
    must(setrlimit(RLIMIT_NOFILE, &(struct rlimit){SOCKETS + 100, SOCKETS + 100}), "limit of files");
    shared = mmap(NULL, sizeof *shared, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0);
    for (int pair = 0; pair < PAIRS; pair++) {
        const int listener = must(socket(AF_INET, SOCK_STREAM, 0), "socket");
        struct sockaddr_in address = {AF_INET, 0, {htonl(INADDR_LOOPBACK)}};
        must(bind(listener, (const void *)&address, sizeof address), "bind");
        must(listen(listener, 4096), "listen");
        getsockname(listener, (void *)&address, &(socklen_t){sizeof address});
        if (!must(fork(), "fork"))
            return send_all(pair, listener), 0;
        if (!must(fork(), "fork"))
            return receive_all(pair, &address), 0;
        close(listener);
    }
    while (shared->open < PAIRS)
        usleep(10000);
    shared->begin = seconds(CLOCK_MONOTONIC) + 0.3;
    for (int status; wait(&status) > 0;)
        if (status)
            return fputs("floor: a process has failed\n", stderr), 1;
    double send_s = 0, receive_s = 0, latency_s = 0, frames = 0;
    for (int pair = 0; pair < PAIRS; pair++) {
        send_s += shared->of[pair].send_s;
        receive_s += shared->of[pair].receive_s;
        latency_s += shared->of[pair].latency_s;
        frames += shared->of[pair].frames;
    }
    printf("%.0f deliveries: %.1f µs to send, %.1f µs to receive, mean latency %.1f ms\n", frames, send_s / frames * 1e6,
           receive_s / frames * 1e6, latency_s / frames * 1e3);
    return 0;
}
