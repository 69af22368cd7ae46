/* Delays each packet that is routed to a TUN device, and then hands it back to the kernel. Unlike a relay, it leaves TCP's own windows
 * and round trips in place, and unlike netem it needs no module of the kernel.
 *   distance DEVICE MILLISECONDS */
#define _GNU_SOURCE
#include <err.h>
#include <fcntl.h>
#include <linux/if.h>
#include <linux/if_tun.h>
#include <poll.h>
#include <stdlib.h>
#include <string.h>
#include <sys/ioctl.h>
#include <time.h>
#include <unistd.h>

/* While PACKETS_MAX are under way, further ones wait in the queue of the device. */
enum { PACKETS_MAX = 1 << 14, PACKET_BYTES_MAX = 1 << 16, SECOND = 1000000000 };

static struct { long due, length; char *bytes; } packets[PACKETS_MAX];

static long now(void) {
    struct timespec time;
    clock_gettime(CLOCK_MONOTONIC, &time);
    return time.tv_sec * SECOND + time.tv_nsec;
}

int main(int count, char **words) {
    if (count != 3) errx(2, "usage: distance DEVICE MILLISECONDS");
    long delay = atof(words[2]) * SECOND / 1000;
    struct ifreq request = {.ifr_flags = IFF_TUN | IFF_NO_PI};
    strncpy(request.ifr_name, words[1], IFNAMSIZ - 1);
    int device = open("/dev/net/tun", O_RDWR | O_NONBLOCK);
    if (device < 0 || ioctl(device, TUNSETIFF, &request)) err(1, "cannot open %s", words[1]);
    for (long taken = 0, delivered = 0;;) {
        static char input[PACKET_BYTES_MAX];
        for (long length; taken - delivered < PACKETS_MAX && (length = read(device, input, sizeof input)) > 0; taken++) {
            typeof(*packets) *packet = &packets[taken % PACKETS_MAX];
            packet->due = now() + delay;
            packet->length = length;
            packet->bytes = memcpy(malloc(length), input, length);
        }
        long wait = SECOND;
        for (; delivered < taken; delivered++) {
            typeof(*packets) *packet = &packets[delivered % PACKETS_MAX];
            if ((wait = packet->due - now()) > 0) break;
            if (write(device, packet->bytes, packet->length) < 0) err(1, "cannot deliver a packet");
            free(packet->bytes);
            wait = SECOND;
        }
        struct pollfd readable = {device, taken - delivered < PACKETS_MAX ? POLLIN : 0};
        ppoll(&readable, 1, &(struct timespec){wait / SECOND, wait % SECOND}, NULL);
    }
}
