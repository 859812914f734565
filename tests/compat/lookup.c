// Looks up names as programs do, with the C library that it is built with: lookup [-TYPE] NAME. Prints all different answers of a second.
// With -TYPE it sends one question for records of that type, else it uses getaddrinfo(3). 'lookup --serve ADDRESS' is a DNS server that knows
// the names below corp.example alone, all at that address.
#define _DEFAULT_SOURCE
#include <arpa/inet.h>
#include <arpa/nameser.h>
#include <netdb.h>
#include <netinet/in.h>
#include <resolv.h>
#include <stdio.h>
#include <string.h>
#include <strings.h>
#include <sys/socket.h>
#include <time.h>

#define TIMES 16 // of each question: an answer may be drawn among several
#define DOMAIN "corp.example"

static const struct { const char *name; int type; } TYPES[] = {
  {"A", ns_t_a}, {"AAAA", ns_t_aaaa}, {"PTR", ns_t_ptr}, {"MX", ns_t_mx}, {"TXT", ns_t_txt}, {"SRV", ns_t_srv}, {"SOA", ns_t_soa}, {"HTTPS", 65}};

static void resolve(const char *name) {
  struct addrinfo wanted = {.ai_socktype = SOCK_STREAM}, *found;
  char text[INET6_ADDRSTRLEN];
  int error = getaddrinfo(name, NULL, &wanted, &found);
  if (error) {
    // The libraries have different numbers for the same: some tell a name without addresses from no name.
    printf("%s\n", error == EAI_AGAIN ? "no answer" : error == EAI_NONAME ? "no such name" : gai_strerror(error));
    return;
  }
  for (struct addrinfo *one = found; one; one = one->ai_next) {
    getnameinfo(one->ai_addr, one->ai_addrlen, text, sizeof text, NULL, 0, NI_NUMERICHOST);
    puts(text);
  }
  freeaddrinfo(found);
}

static void ask(const char *name, int type) {
  unsigned char question[512], answer[4096];
  char text[NS_MAXDNAME];
  ns_msg message;
  ns_rr record;
  int size = res_mkquery(ns_o_query, name, ns_c_in, type, NULL, 0, NULL, question, sizeof question);
  int length = res_send(question, size, answer, sizeof answer);
  if (length < 0 || ns_initparse(answer, length, &message)) {
    puts("no answer");
    return;
  }
  int code = ns_msg_getflag(message, ns_f_rcode), count = ns_msg_count(message, ns_s_an);
  if (code || !count)
    puts(code == ns_r_nxdomain ? "no such name" : code ? "a failure" : "no such record");
  for (int i = 0; i < count && !ns_parserr(&message, ns_s_an, i, &record); i++) {
    if (ns_rr_type(record) == ns_t_a || ns_rr_type(record) == ns_t_aaaa)
      puts(inet_ntop(ns_rr_type(record) == ns_t_a ? AF_INET : AF_INET6, ns_rr_rdata(record), text, sizeof text));
    else if (ns_rr_type(record) == ns_t_ptr && dn_expand(answer, answer + length, ns_rr_rdata(record), text, sizeof text) > 0)
      puts(text);
    else
      puts("another record");
  }
}

static int serve(const char *address) {
  struct sockaddr_in from = {.sin_family = AF_INET, .sin_port = htons(53)};
  unsigned char message[NS_PACKETSZ + 16];
  char name[NS_MAXDNAME];
  int opened = socket(AF_INET, SOCK_DGRAM, 0);
  if (bind(opened, (struct sockaddr *)&from, sizeof from)) {
    perror("port 53");
    return 1;
  }
  for (;;) {
    socklen_t size = sizeof from;
    int length = recvfrom(opened, message, NS_PACKETSZ, 0, (struct sockaddr *)&from, &size);
    int in_question = length > 12 ? dn_expand(message, message + length, message + 12, name, sizeof name) : -1;
    if (in_question < 0 || 12 + in_question + 4 > length)
      continue;
    int is_known = strlen(name) >= strlen(DOMAIN) && !strcasecmp(name + strlen(name) - strlen(DOMAIN), DOMAIN);
    unsigned char *end = message + 12 + in_question + 4;
    int has_address = is_known && ns_get16(end - 4) == ns_t_a;
    // An answer, of a server that asks others; one question, and no records but that address: RFC 1035, section 4.1.
    memcpy(message + 2, (unsigned char[]){0x81, is_known ? 0x80 : 0x80 | ns_r_nxdomain, 0, 1, 0, has_address, 0, 0, 0, 0}, 10);
    if (has_address) {
      memcpy(end, (unsigned char[]){0xc0, 12, 0, ns_t_a, 0, ns_c_in, 0, 0, 0, 1, 0, 4}, 12);
      inet_pton(AF_INET, address, end + 12);
      end += 16;
    }
    sendto(opened, message, end - message, 0, (struct sockaddr *)&from, size);
  }
}

int main(int count, char **arguments) {
  if (count == 3 && !strcmp(arguments[1], "--serve"))
    return serve(arguments[2]);
  int type = 0;
  for (size_t i = 0; count == 3 && i < sizeof TYPES / sizeof *TYPES; i++)
    if (arguments[1][0] == '-' && !strcmp(arguments[1] + 1, TYPES[i].name))
      type = TYPES[i].type;
  if (count != 2 && !type) {
    fprintf(stderr, "lookup [-TYPE] NAME\n");
    return 2;
  }
  time_t end = time(NULL) + 1;
  for (int i = 0; i < TIMES && time(NULL) <= end; i++)
    type ? ask(arguments[2], type) : resolve(arguments[1]);
  return 0;
}
