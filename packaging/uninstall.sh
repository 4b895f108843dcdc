#!/bin/sh
# uninstall.sh [--prefix DIR] [--purge]
# Takes Trellis off this machine: Pods are ended, the pod network is removed from the kernel, programs and
# units are deleted. What is kept, so that a later install goes on as the same node: /etc/trellis (keys!),
# /var/lib/trellis, /etc/default/trellis and the two users that own them. --purge removes these, too, but not
# /root/.config/trellis: the administrator's keys of clusters that may live on.
#   --prefix DIR   where it was installed (default: where this script or the installation is, else /usr/local)
set -eu
# After a plain `su` the path has no sbin, where some of what is called lies.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

here=$(cd "$(dirname "$0")" && pwd -P)
prefix=
purge=
case $here in */lib/trellis) prefix=${here%/lib/trellis} ;; esac
fail() { echo "uninstall.sh: $1" >&2; exit "${2:-1}"; }

while [ $# -gt 0 ]; do
    case $1 in
    --prefix | --prefix=*)
        if [ "$1" = --prefix ]; then prefix=${2:-}; [ $# = 1 ] || shift; else prefix=${1#*=}; fi
        case $prefix in /*) ;; *) fail "--prefix must be an absolute path" 2 ;; esac
        ;;
    --purge) purge=1 ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p;}' "$0"; exit 0 ;;
    *) fail "unknown argument $1; see --help" 2 ;;
    esac
    shift
done
[ "$(id -u)" = 0 ] || { echo "uninstall.sh: this is root's to do: sudo $0" >&2; exit 1; }

# The prefix of this machine's installation, if there is one.
find_prefix() {
    for unit in /etc/systemd/system/trellis-netd.service /usr/lib/systemd/system/trellis-netd.service; do
        [ -e "$unit" ] || continue
        sed -n 's|^ExecStart=\(.*\)/lib/trellis/trellis-netd.*|\1|p' "$unit"
        return
    done
}

# The units, keys and data belong to that installation, whatever the prefix.
found=$(find_prefix)
if [ "$found" = /usr ] && [ ! -e /usr/lib/trellis/uninstall.sh ] && [ "$prefix" != /usr ]; then
    fail "Trellis is installed here by its packages: use \`apt-get remove trellis-node\` or \`apt-get purge\`; nothing was changed"
fi
if [ -n "$found" ] && [ -n "$prefix" ] && [ "$(realpath -m "$prefix")" != "$(realpath -m "$found")" ]; then
    fail "Trellis is installed in $found, not in $prefix; nothing was changed"
fi
prefix=${found:-${prefix:-/usr/local}}

lib=$prefix/lib/trellis
case $prefix in
/usr) units=/usr/lib/systemd/system; config=/usr/lib ;;
*) units=/etc/systemd/system; config=/etc ;;
esac
services="trellis-node-agent.service trellis-control-plane.service trellis-netd.service"
removed=

# ---
# uninstall.sh and the package's postrm each run alone, so both have this section. A test keeps them equal.

# Prints where a path has a mount: "at", "below" or "none". rm's --one-file-system would miss bind mounts.
mounts_of() {
    TREE=$1 awk '{
        count = split($5, parts, /\\/)
        path = parts[1]
        for (i = 2; i <= count; i++) {
            code = substr(parts[i], 1, 1) * 64 + substr(parts[i], 2, 1) * 8 + substr(parts[i], 3, 1)
            path = path sprintf("%c", code) substr(parts[i], 4)
        }
        if (path == ENVIRON["TREE"]) at = 1
        if (index(path, ENVIRON["TREE"] "/") == 1) below = 1
    } END { print (at ? "at" : below ? "below" : "none") }' /proc/self/mountinfo
}

# Removes a path. A disk that is mounted there or at a daemon's own directory is emptied; no other mount is entered.
remove_tree() {
    [ -e "$1" ] || [ -L "$1" ] || return 0
    tree=$(realpath "$(dirname "$1")")
    tree=${tree%/}/$(basename "$1")
    remove_around_mounts "$tree"
}

remove_around_mounts() {
    where=$(mounts_of "$1")
    if [ "$where" = none ]; then
        rm -rf --one-file-system "$1"
        return
    fi
    if [ "$where" = at ]; then
        case ${1#"$tree"} in
        "" | /pki | /keys | /control-plane | /control-plane/raft | /netd | /node-agent) ;;
        /node-agent/images | /node-agent/logs | /node-agent/persistent-volumes | /node-agent/pods) ;;
        *)
            printf '  kept %s: another file system is mounted there\n' "$(printf %s "$1" | tr -c '[:print:]' '?')"
            return
            ;;
        esac
    fi
    for entry in "$1"/* "$1"/.[!.]* "$1"/..?*; do
        if [ -L "$entry" ]; then rm "$entry"; elif [ -e "$entry" ]; then remove_around_mounts "$entry"; fi
    done
}
# ---

gone() {
    [ -e "$1" ] || [ -L "$1" ] || return 0
    removed=1
    remove_tree "$1"
    if [ -e "$1" ]; then echo "  emptied $1, except for mount points"; else echo "  removed $1"; fi
}

labs=$(ls -d /var/lib/trellis-lab/*/lab.json 2>/dev/null || true)
if [ -n "$labs" ] && [ -x "$prefix/bin/trellis-lab" ]; then
    echo "uninstall.sh: there are labs on this machine, which only trellis-lab can end; nothing was changed." >&2
    echo "End them with: $prefix/bin/trellis-lab down --all" >&2
    exit 1
fi

# Those of a lab live in a PID namespace of their own, and are the lab's to end.
shims_run() {
    for comm in /proc/[0-9]*/comm; do
        # shellcheck disable=SC3013 # dash and busybox have -ef.
        if [ "$(cat "$comm" 2>/dev/null)" = trellis-shim ] && [ "${comm%comm}ns/pid" -ef /proc/self/ns/pid ]; then
            return 0
        fi
    done
    return 1
}

if [ ! -x "$lib/trellis-node-agent" ] && shims_run; then
    echo "uninstall.sh: Pods run on this machine, and $lib has no trellis-node-agent to end them; nothing was changed." >&2
    echo "Say with --prefix where Trellis is installed (default here: $prefix), or end them with: trellis node reset" >&2
    exit 1
fi

if [ -e "$units/trellis-rollback.timer" ]; then
    systemctl --quiet disable --now trellis-rollback.timer || true
    gone "$units/trellis-rollback.timer"
    gone "$units/trellis-rollback.service"
fi
if systemctl cat trellis.target >/dev/null 2>&1; then
    # shellcheck disable=SC2086
    systemctl stop trellis.target $services
    systemctl --quiet disable trellis.target 2>/dev/null || true
    echo "  stopped the services"
fi
if [ -x "$lib/trellis-node-agent" ]; then
    "$lib/trellis-node-agent" --cgroup-root /trellis.slice/trellis-pods.slice end-pods --remove
    "$lib/trellis-netd" withdraw
fi
# Memory of Pods whose agent is gone already; what an administrator has mounted stays.
awk '$5 ~ "^/run/trellis/" || ($5 ~ "^/var/lib/trellis/node-agent/pods/" && / - (tmpfs|overlay) /) { print $5 }' /proc/self/mountinfo |
    sort -r | while read -r place; do
    umount "$place"
    echo "  unmounted $place"
done
for file in trellis.target trellis-pods.service trellis-netd.service trellis-control-plane.service \
    trellis-node-agent.service trellis-pods.slice; do
    gone "$units/$file"
done
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    # Without its file it may be stopped, and nothing hangs on it any more.
    systemctl stop trellis-pods.service trellis-pods.slice trellis.slice 2>/dev/null || true
    systemctl reset-failed 'trellis*' 2>/dev/null || true
fi
gone "$prefix/bin/trellis"
gone "$prefix/bin/trellis-lab"
gone "$config/sysusers.d/trellis.conf"
gone "$config/tmpfiles.d/trellis.conf"
gone "$config/modules-load.d/trellis.conf"
gone "$config/sysctl.d/60-trellis.conf"
gone /run/trellis
gone /run/trellis-install.lock
if [ -n "$purge" ]; then
    gone /etc/trellis
    gone /var/lib/trellis
    gone /etc/default/trellis
    for user in trellis-netd trellis; do
        case $(getent passwd $user | cut -d: -f6) in
        /var/lib/trellis/*)
            userdel $user
            echo "  removed user $user"
            ;;
        esac
    done
    for user in trellis trellis-netd; do
        if getent group $user >/dev/null && ! getent passwd $user >/dev/null; then groupdel $user; fi
    done
    if [ -e /root/.config/trellis ]; then echo "kept: /root/.config/trellis (the administrator's keys and contexts)"; fi
elif [ -e /var/lib/trellis ] || [ -e /etc/trellis ]; then
    echo "kept: /etc/trellis and /var/lib/trellis (--purge removes them)"
fi
gone "$lib"
[ -n "$removed" ] || echo "Trellis was not installed below $prefix; nothing was changed"
