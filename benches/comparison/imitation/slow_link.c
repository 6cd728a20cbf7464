// slow_link MICROSECONDS PORT
//
// Relays connections to a port of 127.0.0.1, and delays each direction by this time. Standard input must be a listening
// socket. A relay has neither losses nor the slow start and the window of TCP.

#define _GNU_SOURCE
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <pthread.h>
#include <unistd.h>

#include "delay.h"

// One direction of a connection. Its thread owns both descriptors.
struct direction {
    int source;
    int sink;
};

static void *relay(void *argument) {
    struct direction *direction = argument;
    struct queue in_flight = {0};
    char buffer[256 << 10];
    bool is_open = true;
    while (is_open || in_flight.oldest) {
        if (wait_for_input(&in_flight, is_open ? direction->source : -1)) {
            ssize_t size = read(direction->source, buffer, sizeof buffer);
            is_open = size > 0;
            if (is_open) push(&in_flight, buffer, size);
        }
        for (struct item *item; (item = pop_due(&in_flight)); free(item)) {
            if (send(direction->sink, item->bytes, item->size, MSG_NOSIGNAL) < 0) is_open = false;
        }
    }
    // The other direction still has both sockets open, so `close` alone would not end the stream.
    shutdown(direction->sink, SHUT_WR);
    close(direction->source);
    close(direction->sink);
    free(direction);
    return NULL;
}

static void start_relay(int source, int sink) {
    struct direction *direction = malloc(sizeof *direction);
    if (!direction) err(1, "malloc");
    *direction = (struct direction){.source = dup(source), .sink = dup(sink)};
    if (direction->source < 0 || direction->sink < 0) err(1, "dup");
    setsockopt(sink, IPPROTO_TCP, TCP_NODELAY, &(int){1}, sizeof(int));
    pthread_t thread;
    if (pthread_create(&thread, NULL, relay, direction)) errx(1, "a thread could not be created");
    pthread_detach(thread);
}

int main(int argc, char **argv) {
    if (argc != 3) errx(2, "usage: slow_link MICROSECONDS PORT");
    set_delay(argv[1]);
    struct sockaddr_in target = {
        .sin_family = AF_INET,
        .sin_port = htons(atoi(argv[2])),
        .sin_addr.s_addr = htonl(INADDR_LOOPBACK),
    };
    for (;;) {
        int near = accept(STDIN_FILENO, NULL, NULL);
        if (near < 0) err(1, "accept");
        int far = socket(AF_INET, SOCK_STREAM, 0);
        // If the target does not run yet, its peer sees a closed connection, and retries.
        if (connect(far, (struct sockaddr *)&target, sizeof target) == 0) {
            start_relay(near, far);
            start_relay(far, near);
        }
        close(near);
        close(far);
    }
}
