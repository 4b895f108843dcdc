/* Prints the addresses of a name, or the name of an address, as the C library resolves them. */
#include <arpa/inet.h>
#include <netdb.h>
#include <stdio.h>

int main(int argc, char **argv) {
    struct addrinfo hints = {.ai_socktype = SOCK_STREAM}, *found;
    struct in_addr address;
    char text[256];
    if (argc != 2)
        return 2;
    int flags = inet_pton(AF_INET, argv[1], &address) == 1 ? NI_NAMEREQD : NI_NUMERICHOST;
    int error = getaddrinfo(argv[1], NULL, &hints, &found);
    for (; !error && found; found = found->ai_next)
        if (!(error = getnameinfo(found->ai_addr, found->ai_addrlen, text, sizeof text, NULL, 0, flags)))
            puts(text);
    if (error)
        puts(error == EAI_NONAME ? "not found" : "failed");
    return 0;
}
