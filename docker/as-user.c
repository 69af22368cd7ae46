/* Starts the node as the owner of this file, which has the set-user-ID bit. Root under `--cap-drop ALL` has no other way
 * to become that user, see src/cli/run_as.rs. It runs no other program, and serves no other caller than root. */
#define _GNU_SOURCE
#include <stdio.h>
#include <unistd.h>

int main(int count, char **arguments) {
    uid_t user = geteuid();
    gid_t group = getegid();
    if (count < 1 || getuid() != 0 || user == 0) {
        fprintf(stderr, "matrixkv: cannot become the image's user; start the container with --user 10001:10001\n");
        return 1;
    }
    arguments[0] = "/usr/local/bin/matrixkv";
    if (setresgid(group, group, group) == 0 && setresuid(user, user, user) == 0) execv(arguments[0], arguments);
    perror("matrixkv: cannot start as the image's user");
    return 1;
}
