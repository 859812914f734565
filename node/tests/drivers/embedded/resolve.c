// Looks up names as programs do, with the C library that it is built with, and prints one line for each. With --serve it listens on port 53 of
// all addresses meanwhile, as a DNS server does.
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>
#include <string.h>

static void serve(int type) {
  struct sockaddr_in all = {.sin_family = AF_INET, .sin_port = htons(53)};
  int opened = socket(AF_INET, type, 0);
  if (bind(opened, (struct sockaddr *)&all, sizeof all) || (type == SOCK_STREAM && listen(opened, 1)))
    perror("port 53");
}

int main(int count, char **arguments) {
  int first = 1;
  if (count > 1 && !strcmp(arguments[1], "--serve")) {
    first = 2;
    serve(SOCK_DGRAM);
    serve(SOCK_STREAM);
  }
  for (int i = first; i < count; i++) {
    struct addrinfo wanted = {.ai_socktype = SOCK_STREAM}, *found;
    char text[INET6_ADDRSTRLEN] = "unknown";
    if (!getaddrinfo(arguments[i], NULL, &wanted, &found) && found->ai_family == AF_INET)
      inet_ntop(AF_INET, &((struct sockaddr_in *)found->ai_addr)->sin_addr, text, sizeof text);
    printf("%s %s\n", arguments[i], text);
  }
  return 0;
}
