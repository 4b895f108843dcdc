#!/bin/sh
# install.sh [--prefix DIR] [--role ROLE] [--check | --force] [--hold | --no-hold | --rollback]
#            [--confirm-within SECONDS | --confirm]
# Installs Trellis from the unpacked release that contains this script, or updates an installation.
# A node that runs a release before the previous one must be stopped first.
# Pods keep running; the daemons that changed are restarted. It fails unless they run, and is safe to repeat.
#   --prefix DIR   install into DIR/bin and DIR/lib/trellis (default: as before, else /usr/local)
#   --role ROLE    control-plane or worker (repeatable; default: both): check only this role's ports, and print
#                  its next steps. On a node, the roles must be the ones that it has.
#   --check        only run the checks, of the machine or of a rollback
#   --force        continue although a check of the machine failed
#   --no-hold      let the feature level rise once all members are upgraded, which ends any rollback. By default,
#                  upgrading a member holds the level until `trellis cluster upgrade finalize`.
#   --hold         hold the level even if this is no upgrade, and fail unless the cluster records that. A worker
#                  cannot set the hold, and reports whether the upgrade can be rolled back.
#   --rollback     return to the programs that the last update replaced, unless that is unsafe; with --force,
#                  also if the cluster cannot confirm it
#   --confirm-within SECONDS
#                  on a node, roll back at once if the update fails, and otherwise after that time unless --confirm
#                  has been run. `trellis cluster upgrade run` uses this.
#   --confirm      keep such an update
set -eu
# After a plain `su` the path has no sbin, where some of what is called lies.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

fail() { echo "install.sh: $*" >&2; exit 1; }
usage_error() { echo "install.sh: $*" >&2; exit 2; }
warn() { echo "install.sh: warning: $*" >&2; }

prefix=
check_only=
force=
as_member=
as_worker=
hold=
no_hold=
rollback=
confirm_within=
confirm=
# The rollback that the timer starts.
is_automatic=
here=$(cd "$(dirname "$0")" && pwd)
# The installed copy, which is there for --rollback.
case $here in */lib/trellis) prefix=${here%/lib/trellis} ;; esac

while [ $# -gt 0 ]; do
    option=$1 value=-
    shift
    case $option in
    --prefix=* | --role=* | --confirm-within=*) value=${option#*=} option=${option%%=*} ;;
    --prefix | --role | --confirm-within) value=${1:-}; [ $# = 0 ] || shift ;;
    esac
    [ -n "$value" ] || usage_error "$option needs a value"
    case $option in
    --prefix) prefix=$value ;;
    --role)
        case $value in
        control-plane) as_member=1 ;;
        worker) as_worker=1 ;;
        *) usage_error "--role must be control-plane or worker" ;;
        esac
        ;;
    --check) check_only=1 ;;
    --force) force=1 ;;
    --hold) hold=1 ;;
    --no-hold) no_hold=1 ;;
    --rollback) rollback=1 ;;
    --confirm-within)
        case $value in 0* | *[!0-9]* | ??????*) usage_error "--confirm-within must be between 1 and 99999 seconds" ;; esac
        confirm_within=$value
        ;;
    --confirm) confirm=1 ;;
    --rollback-unconfirmed) rollback=1 is_automatic=1 ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p;}' "$0"; exit 0 ;;
    *) usage_error "unknown argument $option; see --help" ;;
    esac
done
roles="${as_member:+ --role control-plane}${as_worker:+ --role worker}"
[ "$hold$rollback" != 11 ] || usage_error "--hold cannot be combined with --rollback"
[ "$hold$check_only" != 11 ] || usage_error "--hold cannot be combined with --check"
[ -z "$no_hold" ] || [ -z "$hold$rollback$check_only" ] ||
    usage_error "--no-hold cannot be combined with --hold, --rollback or --check"
[ "$force$check_only" != 11 ] || usage_error "--force cannot be combined with --check"
[ -z "$roles" ] || [ -z "$rollback" ] || usage_error "--role cannot be combined with --rollback"
[ -z "$confirm_within" ] || [ -z "$rollback$check_only" ] ||
    usage_error "--confirm-within cannot be combined with --rollback or --check"
[ -z "$confirm" ] || [ -z "$confirm_within$rollback$check_only$hold$no_hold$force$roles" ] ||
    usage_error "--confirm cannot be combined with other flags"

# The prefix of this machine's installation, if there is one.
find_prefix() {
    for unit in /etc/systemd/system/trellis-netd.service /usr/lib/systemd/system/trellis-netd.service; do
        [ -e "$unit" ] || continue
        sed -n 's|^ExecStart=\(.*\)/lib/trellis/trellis-netd.*|\1|p' "$unit"
        return
    done
}

found=$(find_prefix)
if [ "$found" = /usr ] && [ ! -e /usr/lib/trellis/uninstall.sh ] && [ "$prefix" != /usr ] && [ -z "$check_only" ]; then
    fail "Trellis is installed here by its packages: install the new packages, or first run \`apt-get remove trellis-node\`, which keeps keys and data"
fi
if [ -n "$found" ] && [ -n "$prefix" ] && [ "$(realpath -m "$prefix")" != "$(realpath -m "$found")" ]; then
    fail "Trellis is installed in $found, not in $prefix; use --prefix $found, or uninstall it first, which keeps keys and data"
fi
prefix=${found:-${prefix:-/usr/local}}

case $prefix in
/home/* | /root/* | /run/* | /tmp/* | /var/tmp/* | /root | /home | /run | /tmp | /var/tmp)
    fail "--prefix $prefix: the daemons are not let in there; take one like /usr/local or /opt/trellis" ;;
*[!A-Za-z0-9/._+@-]*) fail "--prefix $prefix: the path is used in systemd units, and may contain only letters, digits and /._+@-" ;;
/*) ;;
*) fail "--prefix $prefix: give the whole path, from / on" ;;
esac
lib=$prefix/lib/trellis
# Where systemd looks for what is not the distribution's.
case $prefix in
/usr) units=/usr/lib/systemd/system; config=/usr/lib ;;
*) units=/etc/systemd/system; config=/etc ;;
esac
daemons="trellis-control-plane trellis-netd trellis-node-agent trellis-shim"
commands="trellis trellis-lab"
# In the order of their restarts.
services="trellis-netd trellis-control-plane trellis-node-agent"
unit_files="trellis.target trellis-pods.slice trellis-pods.service trellis-netd.service
trellis-control-plane.service trellis-node-agent.service"
# Each as NAME-IN-THE-RELEASE:PATH-BELOW-$config.
config_files="sysusers.conf:sysusers.d/trellis.conf tmpfiles.conf:tmpfiles.d/trellis.conf
modules.conf:modules-load.d/trellis.conf sysctl.conf:sysctl.d/60-trellis.conf"
# What the last update replaced, in the layout of a release.
previous=$lib/previous
# Exists while the installed programs may be of two releases.
incomplete=$lib/incomplete
# $pending.SERVICE exists until a service that ran before the update runs again.
pending=$lib/pending
# Its units exist while an update is unconfirmed. They are files, so that they outlast a reboot.
timer=trellis-rollback
node=/etc/trellis/node.json
member=/var/lib/trellis/control-plane
changed=
stopped=
is_downgrade=
is_unfinished=

version_of() { "$1" version --client 2>/dev/null | sed -n 's/^Client Version: \([^ ]*\).*/\1/p'; }

installed_path() {
    case " $commands " in *" $1 "*) echo "$prefix/bin/$1" ;; *) echo "$lib/$1" ;; esac
}

member_level() { sed -n 's/.*"version": *\([0-9][0-9]*\).*/\1/p' "$member/member.json"; }

# level_of TRELLIS: the highest feature level of that program's release, if known. Release 0.N has level N.
# Releases 0.2 and 0.3 call themselves 0.1.0, which is just as far from a neighbor.
level_of() { version_of "$1" | sed -n 's/^0\.\([0-9][0-9]*\)\..*/\1/p'; }

state_of() { systemctl is-active "$1" || true; }

# check_member_level ACTION. It needs no installed program, so it also works if those are broken.
check_member_level() {
    [ -e "$member/member.json" ] || return 0
    level=$(member_level)
    [ -n "$level" ] || fail "cannot $1: $member/member.json has no feature level"
    [ "$level" -le "$to_level" ] ||
        fail "cannot $1: this member is at feature level $level, and release $to_version only supports $to_level; restore a backup instead"
}

# A release runs beside the previous one only, and raises older data to that one's feature level for good.
check_upgrade_path() {
    [ -e "$node" ] && [ -n "$to_level" ] || return 0
    from_level=$(level_of "$prefix/bin/trellis")
    # A repeated installation changes nothing about that.
    [ "$from_level" != "$to_level" ] || return 0
    oldest=$((to_level - 1))
    level=
    [ ! -r "$member/member.json" ] || level=$(member_level)
    if [ -n "$from_level" ] && [ "$from_level" -lt "$oldest" ]; then
        problem="this node runs release $(version_of "$prefix/bin/trellis")"
    elif [ -n "$level" ] && [ "$level" -lt "$oldest" ]; then
        problem="this member is at feature level $level"
    else
        return 0
    fi
    for service in $services; do
        case $(state_of "$service") in
        inactive | failed) ;;
        *) fail "cannot upgrade to $to_version while $problem; nothing was changed. Upgrade to 0.$oldest.0 and finalize, or take a backup and stop all nodes first with \`systemctl stop trellis.target\`" ;;
        esac
    done
}

check_roles() {
    [ -n "$roles" ] && [ -r "$node" ] || return 0
    listed=$(tr -d ' \n' <"$node" | sed -n 's/.*"roles":\[\([^]]*\)\].*/\1/p')
    actual=
    for role in control-plane worker; do
        case $listed in *"$role"*) actual="$actual --role $role" ;; esac
    done
    [ "$roles" = "$actual" ] || fail "--role cannot change the roles of a node, and this one has: $listed; omit the flag"
}

check_rollback() {
    [ -e "$node" ] || return 0
    [ -n "$to_level" ] || fail "cannot roll back: the feature level of release $to_version in $previous is unknown"
    check_member_level "roll back"
    from_level=$(level_of "$prefix/bin/trellis")
    # A patch release adds no feature level.
    [ -z "$from_level" ] || [ "$to_level" -lt "$from_level" ] || return 0
    [ -z "$from_level" ] || [ "$to_level" -ge $((from_level - 1)) ] ||
        fail "cannot roll back to $to_version: a release can only return to the one before it; restore a backup instead"
    # `trellis` is replaced last, so an interrupted rollback has only restarts left.
    if cmp -s "$prefix/bin/trellis" "$previous/bin/trellis"; then return 0; fi
    is_downgrade=1
    # The node ran those programs minutes ago, and may be unable to reach the cluster with the new ones.
    [ -z "$is_automatic" ] || return 0
    verdict=0
    "$prefix/bin/trellis" node check-rollback || verdict=$?
    case $verdict in
    0) ;;
    4) fail "nothing was changed" ;;
    *)
        [ -z "$check_only" ] || exit 1
        [ -n "$force" ] || fail "nothing was changed; use --force only if the upgrade is held and was not finalized"
        warn "rolling back without the cluster's confirmation"
        ;;
    esac
}

is_unconfirmed() { [ -e "$units/$timer.timer" ]; }

# The timer runs the installed copy of this script, which needs none of the new programs.
start_timer() {
    cat >"$units/$timer.service" <<END
[Unit]
Description=Rollback of an unconfirmed Trellis update

[Service]
Type=oneshot
ExecStart=$lib/install.sh --rollback-unconfirmed
END
    cat >"$units/$timer.timer" <<END
[Unit]
Description=Deadline for confirming a Trellis update

[Timer]
OnActiveSec=$confirm_within
AccuracySec=1

[Install]
WantedBy=timers.target
END
    systemctl daemon-reload
    systemctl --quiet enable "$timer.timer"
    systemctl restart "$timer.timer"
    sync -f "$units" "$lib"
    echo "  started the timer that rolls back in $confirm_within s"
}

cancel_timer() {
    is_unconfirmed || return 0
    systemctl --quiet disable --now "$timer.timer"
    rm -f "$units/$timer.timer" "$units/$timer.service"
    sync -f "$units"
    systemctl daemon-reload
}

# Whether an update or a rollback has stopped halfway.
is_interrupted() {
    for marker in "$incomplete" "$pending".*; do [ ! -e "$marker" ] || return 0; done
    return 1
}

# An update, its confirmation and the timer's rollback take turns.
if [ -z "$check_only" ] && [ "$(id -u)" = 0 ] && [ -d /run/systemd/system ]; then
    exec 9>/run/trellis-install.lock
    flock 9
fi

if [ -n "$confirm" ]; then
    [ "$(id -u)" = 0 ] || fail "confirming needs root: sudo $0 --confirm"
    ! is_interrupted || fail "cannot confirm: the last update or rollback did not finish"
    if is_unconfirmed; then echo "The update is confirmed."; else echo "No update awaits confirmation."; fi
    cancel_timer
    exit 0
fi
[ -z "$is_automatic" ] || is_unconfirmed || exit 0
[ -z "$confirm_within" ] || { [ -n "$found" ] && [ -e "$node" ]; } ||
    fail "--confirm-within: this machine is not a node that install.sh has installed; nothing was changed"

if [ -n "$rollback" ]; then
    [ "$(id -u)" = 0 ] || fail "a rollback needs root: sudo $0 --rollback"
    [ -d "$previous" ] || fail "cannot roll back: there are no previous programs in $previous"
    here=$previous
fi

for program in $daemons trellis; do
    [ -e "$here/bin/$program" ] || fail "$here/bin/$program is missing: run this from an unpacked release"
    [ -x "$here/bin/$program" ] || fail "$here/bin/$program is not executable: run chmod +x $here/bin/*, on a file system without noexec"
done
"$here/bin/trellis" version --client >/dev/null 2>&1 ||
    fail "$here/bin/trellis does not run here ($(uname -m)): this release is for $(cat "$here/ARCH" 2>/dev/null || echo another machine); $("$here/bin/trellis" version --client 2>&1 | head -1)"

for program in $daemons; do
    missing=$(ldd "$here/bin/$program" 2>&1 | awk '/not found/ { $1 = $1; printf "%s%s", separator, $0; separator = ", " }')
    [ -z "$missing" ] || fail "$program lacks $missing: this machine needs glibc, libgcc and libseccomp (Debian: libgcc-s1, libseccomp2)"
done

# The bundles of Debian and Alpine, Fedora, and SUSE.
[ -s /etc/ssl/certs/ca-certificates.crt ] || [ -s /etc/pki/tls/certs/ca-bundle.crt ] || [ -s /etc/ssl/ca-bundle.pem ] ||
    warn "no CA certificates found, so image pulls will fail; install ca-certificates"

to_version=$(version_of "$here/bin/trellis")
to_level=$(level_of "$here/bin/trellis")
if [ -n "$rollback" ]; then
    check_rollback
else
    [ -z "$hold" ] || [ -e "$node" ] || [ -e "$member/member.json" ] ||
        fail "--hold: this machine is not a node, so there is no upgrade to hold; nothing was changed"
    check_roles
    check_upgrade_path
    # An upgrade may be what repairs a member with a damaged file.
    if [ -n "$to_level" ] && [ -r "$member/member.json" ] && [ -n "$(member_level)" ]; then check_member_level downgrade; fi
    echo "Looking at this machine:"
    # A node whose DNS is broken must still be able to upgrade.
    # shellcheck disable=SC2086
    if ! TRELLIS_INSTALLING=true "$here/bin/trellis" node check --skip-dns $roles; then
        [ -n "$force" ] || fail "nothing was changed (--force goes on nevertheless)"
    fi
fi
[ -z "$check_only" ] || exit 0
[ "$(id -u)" = 0 ] || fail "installing is root's to do: sudo $0"
for user in trellis:/var/lib/trellis/control-plane trellis-netd:/var/lib/trellis/netd; do
    home=$(getent passwd "${user%%:*}" | cut -d: -f6)
    [ "${home:-${user#*:}}" = "${user#*:}" ] ||
        fail "there is a user ${user%%:*} already, whose home is $home: whoever that is could read the cluster's keys; give them another name first (usermod --login)"
done
# Daemons of other users than root read what is installed.
umask 022
[ -d /run/systemd/system ] || fail "systemd does not run this machine, and Trellis is installed only where it does"

# stage SOURCE TARGET MODE: copies to TARGET.new, if they differ. A full disk thus fails before anything is replaced.
stage() {
    unstage "$@"
    [ ! -d "$2" ] || fail "$2 is a directory; nothing was changed"
    cmp -s "$1" "$2" || { mkdir -p "${2%/*}" && cp "$1" "$2.new" && chown 0:0 "$2.new" && chmod "$3" "$2.new"; } ||
        fail "cannot write $2.new; nothing was changed"
}

unstage() { [ ! -e "$2.new" ] || rm "$2.new"; }

# By a rename, so that a running program is not written to.
replace() {
    [ -e "$2.new" ] || return 0
    if [ -e "$2" ]; then echo "  updated $2"; else echo "  new     $2"; fi
    mv -f "$2.new" "$2"
    changed="$changed ${2##*/}"
}

each_command() {
    for program in $commands; do
        [ ! -e "$here/bin/$program" ] || "$1" "$here/bin/$program" "$prefix/bin/$program" 755
    done
}

# each_file ACTION: runs `ACTION SOURCE TARGET MODE` for all that is installed.
# The newer `trellis` comes first and goes last, so that it can check the rollback of an interrupted run.
each_file() {
    [ -n "$rollback" ] || each_command "$1"
    [ ! -e "$here/install.sh" ] || "$1" "$here/install.sh" "$lib/install.sh" 755
    for program in $daemons; do "$1" "$here/bin/$program" "$lib/$program" 755; done
    "$1" "$here/uninstall.sh" "$lib/uninstall.sh" 755
    for file in $unit_files; do "$1" "$rendered/$file" "$units/$file" 644; done
    for file in $config_files; do "$1" "$here/systemd/${file%%:*}" "$config/${file#*:}" 644; done
    [ -z "$rollback" ] || each_command "$1"
}

# SELinux labels all of lib/ as libraries, and a service that runs one stays in init_t, which cannot reach registries.
# Moving to libexec/ would not help: Debian's policy has no rule for it below /usr/local.
label_programs() {
    selinuxenabled 2>/dev/null || return 0
    chcon -t bin_t "$lib"/trellis-* "$lib"/*.sh* || fail "cannot label the programs in $lib for SELinux; nothing was changed"
    if ! command -v semanage >/dev/null; then
        warn "semanage is missing, so repeat this installation after SELinux relabels $lib"
    elif ! matchpathcon "$lib/trellis-netd" | grep -q :bin_t; then
        # Policies look /usr/local/lib up as /usr/lib.
        semanage fcontext -a -t bin_t '/.*/lib/trellis/(trellis-[^/]*|install\.sh)' ||
            warn "repeat this installation after SELinux relabels $lib"
    fi
}

clean_up() {
    each_file unstage
    rm -rf "$rendered"
    for service in $stopped; do systemctl start --no-block "$service"; done
    [ -n "$is_unfinished" ] || return 0
    if [ -n "$confirm_within" ] && is_unconfirmed; then
        # In the service, which outlives this script and needs the lock.
        exec 9>&-
        if systemctl start "$timer.service"; then
            echo "install.sh: rolled back to release $(version_of "$prefix/bin/trellis")" >&2
        else
            echo "install.sh: the rollback failed too; see journalctl -u $timer" >&2
        fi
    else
        echo "install.sh: this machine may run programs of two releases; repeat the command" >&2
    fi
}

# keep FILE PATH-IN-A-RELEASE
keep() {
    [ ! -e "$1" ] || ln "$1" "$previous.new/$2" 2>/dev/null || cp -p "$1" "$previous.new/$2"
}

# Neither a repeated nor a resumed update replaces what is kept, nor one that follows a release that did not start or
# was not confirmed.
keep_previous() {
    [ ! -e "$incomplete" ] && ! is_unconfirmed || return 0
    for service in $services; do
        [ ! -e "$pending.$service" ] || [ "$(state_of "$service")" = active ] || return 0
    done
    differs=
    for program in $daemons trellis; do
        [ -e "$(installed_path "$program")" ] || return 0
        cmp -s "$here/bin/$program" "$(installed_path "$program")" || differs=1
    done
    [ -n "$differs" ] || return 0
    rm -rf "$previous.new"
    mkdir -p "$previous.new/bin" "$previous.new/systemd"
    for program in $daemons $commands; do keep "$(installed_path "$program")" "bin/$program"; done
    keep "$lib/uninstall.sh" uninstall.sh
    # An administrator may have removed one of these; the new one then stands in.
    cp "$here"/systemd/* "$previous.new/systemd/"
    for file in $unit_files; do keep "$units/$file" "systemd/$file"; done
    for file in $config_files; do keep "$config/${file#*:}" "systemd/${file%%:*}"; done
    sync -f "$previous.new"
    rm -rf "$previous"
    mv "$previous.new" "$previous"
    is_kept=1
    echo "  kept    the previous programs in $previous"
}

# Whether the staged programs could raise this member's feature level.
is_member_upgrade() {
    [ -z "$rollback" ] && [ -e "$member/member.json" ] && [ -e "$lib/trellis-control-plane.new" ] || return 1
    level=$(member_level)
    [ -z "$level" ] || [ -z "$to_level" ] || [ "$level" -lt "$to_level" ]
}

request_hold() {
    if [ ! -e "$member/member.json" ]; then
        [ ! -e /etc/trellis/pki/member.crt ] || fail "--hold: this member has no data in $member; nothing was changed"
        return 0
    fi
    # The directory belongs to the daemon, so no link in it is followed.
    [ -f "$member/upgrade-hold" ] || (set -C && : >"$member/upgrade-hold")
    sync "$member"
    # It reads the request when it starts.
    changed="$changed trellis-control-plane"
}

# The member removes the request once the cluster has recorded the hold.
await_hold() {
    if [ ! -e "$member/member.json" ]; then
        "$prefix/bin/trellis" node check-rollback || warn "only a control-plane member can hold the feature level"
        return 0
    fi
    if [ -n "$hold" ]; then seconds=120; else seconds=20; fi
    for _ in $(seq "$seconds"); do
        if [ ! -e "$member/upgrade-hold" ]; then
            echo "The feature level is held, so the upgrade can be rolled back. When all nodes are upgraded and tested, run:"
            echo "  trellis cluster upgrade finalize"
            [ "$(member_level)" != "$to_level" ] || warn "this upgrade was already final, so the hold only affects the next one"
            return 0
        fi
        sleep 1
    done
    unrecorded="the programs are installed, but the cluster has not recorded the hold yet; this member keeps the feature level from rising meanwhile. See journalctl -u trellis-control-plane"
    # An upgrade may be what repairs a cluster without quorum.
    if [ -n "$hold" ]; then fail "$unrecorded"; else warn "$unrecorded"; fi
}

pid_of() { systemctl show --property MainPID --value "$1" 2>/dev/null || true; }

stop_for_downgrade() {
    for service in trellis-control-plane trellis-node-agent; do
        [ "$(state_of "$service")" != inactive ] || continue
        stopped="$stopped $service"
        : >"$pending.$service"
        systemctl stop "$service"
    done
    # The level may have risen since the check.
    check_member_level "roll back"
}

is_outdated() {
    # After an interrupted update, the program that runs has been deleted.
    running=$(readlink "/proc/$(pid_of "$1")/exe" || true)
    case " $changed $running " in
    *" $1 "* | *" $1.service "* | *" trellis-shim "* | *" (deleted) "*) ;;
    *) return 1 ;;
    esac
}

# Prints "SERVICE STATE PID" for each service.
observe() { for unit; do echo "$unit $(state_of "$unit") $(pid_of "$unit")"; done; }

# is_healthy SERVICE STATE PID. A daemon that has not been ready yet, such as a joining member, may wait indefinitely.
is_healthy() {
    case $2 in
    active) ;;
    activating) [ ! -e "$pending.$1" ] && [ "${3:-0}" != 0 ] ;;
    inactive) [ ! -e "$pending.$1" ] || [ "$(systemctl show --property ConditionResult --value "$1")" = no ] ;;
    *) return 1 ;;
    esac
}

not_running() {
    [ -z "$confirm_within" ] || fail "$1 does not run; see journalctl -u $1. Pods keep running"
    fail "$1 does not run; see journalctl -u $1. Pods keep running. Fix the cause and repeat the command, or use $lib/install.sh --rollback"
}

# await_running SERVICE...: each must keep its process for longer than systemd waits before a restart.
await_running() {
    for _ in 1 2 3 4 5; do
        before=$(observe "$@")
        sleep 2
        broken=$(observe "$@" | while read -r unit state pid; do
            echo "$before" | grep -qxF "$unit $state $pid" && is_healthy "$unit" "$state" "$pid" || echo "$unit"
        done | head -1)
        [ -n "$broken" ] || return 0
    done
    not_running "$broken"
}

# One at a time, so that a release that does not start takes down only one daemon.
restart_services() {
    for service in $services; do
        if [ "$(state_of "$service")" = active ] && is_outdated "$service"; then : >"$pending.$service"; fi
    done
    for service in $services; do
        if [ -e "$pending.$service" ]; then
            timeout 300 systemctl restart "$service" || not_running "$service"
        elif [ "$(state_of "$service")" != inactive ] && is_outdated "$service"; then
            systemctl restart --no-block "$service"
        else
            continue
        fi
        await_running "$service"
        rm -f "$pending.$service"
        echo "  restarted $service"
    done
}

echo "Installing Trellis $to_version below $prefix:"
rendered=$(mktemp -d /run/trellis-install.XXXXXX)
trap clean_up EXIT
trap 'exit 1' HUP INT TERM
for file in $unit_files; do sed "s|@LIBDIR@|$lib|g" "$here/systemd/$file" >"$rendered/$file"; done
each_file stage
label_programs
is_held=$hold
if [ -z "$no_hold" ] && is_member_upgrade; then is_held=1; fi
[ -z "$is_held" ] || request_hold
[ -z "$is_downgrade" ] || stop_for_downgrade
chmod 755 "$lib"
is_kept=
[ -n "$rollback" ] || keep_previous
# If no program changes, what is kept is from an earlier update, which must not be undone.
if [ -n "$confirm_within" ] && { [ -n "$is_kept" ] || is_unconfirmed || is_interrupted; }; then
    [ -d "$previous" ] || fail "--confirm-within: there are no previous programs to roll back to; nothing was changed"
    replace "$here/install.sh" "$lib/install.sh"
    start_timer
elif [ -z "$is_automatic" ]; then
    cancel_timer
fi
: >"$incomplete"
is_unfinished=1
each_file replace
# Files that a service creates in /etc, as under cloud-init, get a label that systemd's tools may not read.
if selinuxenabled 2>/dev/null; then
    restorecon "$units"/trellis* "$config"/*.d/*trellis* || warn "cannot label the files in $config for SELinux"
fi
sync -f "$lib"
rm "$incomplete"
[ -n "$changed" ] || echo "  everything was there already"

for user in trellis trellis-netd; do
    getent passwd "$user" >/dev/null || echo "  new     user $user"
done
systemd-sysusers "$config/sysusers.d/trellis.conf"
systemd-tmpfiles --create "$config/tmpfiles.d/trellis.conf"
while read -r module; do
    # Built into the kernel is as good.
    modprobe -q "$module" || true
done <"$here/systemd/modules.conf"
systemctl daemon-reload
systemctl is-enabled --quiet trellis.target 2>/dev/null || {
    systemctl --quiet enable trellis.target
    echo "  enabled trellis.target at boot"
}
restart_services
stopped=''
[ -n "$confirm_within" ] || is_unfinished=''

if [ -e "$node" ]; then
    # After an uninstall that kept the data, nothing runs yet.
    systemctl start --no-block trellis.target
    # shellcheck disable=SC2086
    await_running $services
    is_unfinished=''
    echo "This machine is a node already: its Pods run on."
    [ -z "$is_held" ] || await_hold
else
    join_flags=${as_member:+ --control-plane}
    [ -z "$as_member" ] || [ -n "$as_worker" ] || join_flags="$join_flags --no-worker"
    echo "Installed."
    if [ "$roles" != " --role worker" ]; then
        echo "To create a cluster:"
        echo "  sudo trellis cluster init --advertise-address ADDRESS$roles"
    fi
    echo "To join one, with a token from \`sudo trellis cluster token create${as_member:+ --control-plane}\`:"
    echo "  sudo trellis cluster join --token TOKEN --server ADDRESS-OF-A-MEMBER$join_flags"
fi
[ -z "$is_automatic" ] || cancel_timer
[ -z "$rollback" ] || rm -rf "$previous"
