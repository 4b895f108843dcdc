# The Pod's search domains show the cluster's.
_domain=$("${0%/*}/busybox" sed -n 's/^search.* svc\.\([^ ]*\).*/\1/p' /etc/resolv.conf)
_service=$_service.${_domain:-cluster.local}

# The Service's name or, if it is headless, the addresses of its Pods in random order.
addresses() {
    if [ -z "$_headless" ]; then
        echo "$_service"
        return
    fi
    "$_box" nslookup -type=a "$_service" | "$_box" awk '/^Name:/ { named = 1 } named && /^Address/ { print $NF }' |
        "$_box" shuf
}

# Prints the user, the password, the database and the addresses, with a NUL between them, as one line of base64.
do_describe() {
    printf '%s\0%s\0%s\0%s' "$TRELLIS_CHAOS_USER" "$TRELLIS_CHAOS_PASSWORD" "${_database:-$TRELLIS_CHAOS_DATABASE}" \
        "$(addresses)" | "$_box" base64 | "$_box" tr -d '\n'
    echo
}

# Prints the first program if the image has it, and otherwise the second.
either() { command -v "$1" || echo "$2"; }
