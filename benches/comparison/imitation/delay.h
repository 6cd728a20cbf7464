// A queue whose items all wait for the same time, and begin in order, so that the oldest one is always due first.

#include <err.h>
#include <poll.h>
#include <stdbool.h>
#include <stdint.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <time.h>

struct item {
    struct item *next;
    int64_t due_us;
    size_t size;
    char bytes[];
};

struct queue {
    struct item *oldest;
    struct item *newest;
    // The least time between two items, which limits their rate.
    int64_t gap_us;
    // The earliest time at which the next item may be due.
    int64_t next_due_us;
};

static int64_t delay_us;

// Sets the delay of all queues. Call it before any thread starts, because threads inherit the timer slack.
static void set_delay(const char *microseconds) {
    delay_us = atoll(microseconds);
    // By default, Linux may end each wait 50 µs late.
    prctl(PR_SET_TIMERSLACK, 1);
}

static int64_t now_us(void) {
    struct timespec now;
    clock_gettime(CLOCK_MONOTONIC, &now);
    return (int64_t)now.tv_sec * 1000000 + now.tv_nsec / 1000;
}

// Appends a copy of these bytes.
static void push(struct queue *queue, const void *bytes, size_t size) {
    struct item *item = malloc(sizeof *item + size);
    if (!item) err(1, "malloc");
    *item = (struct item){.due_us = now_us() + delay_us, .size = size};
    if (item->due_us < queue->next_due_us) item->due_us = queue->next_due_us;
    queue->next_due_us = item->due_us + queue->gap_us;
    memcpy(item->bytes, bytes, size);
    if (queue->oldest) {
        queue->newest->next = item;
    } else {
        queue->oldest = item;
    }
    queue->newest = item;
}

// Removes the oldest item, which the caller must free. Returns NULL if no item is due.
static struct item *pop_due(struct queue *queue) {
    struct item *item = queue->oldest;
    if (!item || item->due_us > now_us()) return NULL;
    queue->oldest = item->next;
    return item;
}

// Waits until `input` is readable, or an item is due. Returns whether it is readable. A negative `input` never is.
static bool wait_for_input(const struct queue *queue, int input) {
    struct pollfd readable = {.fd = input, .events = POLLIN};
    if (!queue->oldest) return ppoll(&readable, 1, NULL, NULL) > 0;

    int64_t wait_us = queue->oldest->due_us - now_us();
    if (wait_us < 0) wait_us = 0;
    struct timespec timeout = {.tv_sec = wait_us / 1000000, .tv_nsec = wait_us % 1000000 * 1000};
    return ppoll(&readable, 1, &timeout, NULL) > 0;
}
