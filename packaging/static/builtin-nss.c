/* Linked into every static program by scripts/dist-static.
 *
 * A static glibc still obeys /etc/nsswitch.conf, and loads the modules that it names, such as mdns4_minimal,
 * myhostname or systemd. They bring the host's own libc into the process, which crashes unless both versions match.
 * This selects, before main, the only two services that glibc 2.34 and later has built in.
 */
#include <nss.h>

#if !__GLIBC_PREREQ(2, 34)
#error "a static build needs glibc 2.34 or newer, which resolves names without loading modules"
#endif

__attribute__((constructor)) static void use_builtin_services(void) {
    static const char *const databases[] = {"passwd", "group", "initgroups", "services", "protocols", "networks"};
    for (unsigned i = 0; i < sizeof databases / sizeof *databases; i++)
        __nss_configure_lookup(databases[i], "files");
    __nss_configure_lookup("hosts", "files dns");
}
