/* A static program for an image without a shell. It keeps lines of text in /data/notes.
 *
 *     notes serve       waits for SIGTERM
 *     notes add TEXT    appends a line
 *     notes list        prints all lines
 *     notes version     prints VERSION, which the compiler defines
 */
#include <signal.h>
#include <stdio.h>
#include <string.h>
#include <unistd.h>

static void stop(int number) {
  (void)number;
  _exit(0);
}

int main(int argc, char **argv) {
  FILE *file = fopen("/data/notes", "a+");
  if (file == NULL) {
    perror("/data/notes");
    return 1;
  }
  if (argc == 2 && strcmp(argv[1], "serve") == 0) {
    signal(SIGTERM, stop);
    for (;;) pause();
  }
  if (argc == 3 && strcmp(argv[1], "add") == 0) {
    return fprintf(file, "%s\n", argv[2]) < 0 || fflush(file) != 0 || fsync(fileno(file)) != 0;
  }
  if (argc == 2 && strcmp(argv[1], "list") == 0) {
    for (int byte; (byte = getc(file)) != EOF;) putchar(byte);
    return 0;
  }
  if (argc == 2 && strcmp(argv[1], "version") == 0) {
    return printf("%d\n", VERSION) < 0;
  }
  return 2;
}
