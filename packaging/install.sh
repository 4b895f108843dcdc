#!/bin/sh
# install.sh [--prefix DIR] [--check] [--force] [--role control-plane|worker] [--hold | --rollback]
# Installs Trellis on this machine, from the folder that it lies in (unpacked by `tar xf trellis-….tar.gz`).
# Says what it changes and what was right already; running it again, or a newer one, is an update: Pods
# run on, daemons that changed are restarted.
#   --prefix DIR   programs go to DIR/bin and DIR/lib/trellis (default /usr/local)
#   --check        look only: can this machine carry a node?
#   --force        go on although a check failed
#   --role ROLE    what is to run here (default: both): only its ports are looked at
#   --hold         on a control-plane member: keep the feature level until `trellis cluster upgrade finalize`
#   --rollback     return to the programs that the last update replaced, unless that is unsafe; with --force,
#                  also if the cluster cannot confirm it
set -eu
# After a plain `su` the path has no sbin, where some of what is called lies.
PATH=$PATH:/usr/local/sbin:/usr/sbin:/sbin

prefix=/usr/local
check_only=
force=
roles=
hold=
rollback=
here=$(cd "$(dirname "$0")" && pwd)
# The installed copy, which is there for --rollback.
case $here in */lib/trellis) prefix=${here%/lib/trellis} ;; esac

while [ $# -gt 0 ]; do
    case $1 in
    --prefix) prefix=${2:?--prefix needs a folder}; shift ;;
    --prefix=*) prefix=${1#*=} ;;
    --role) roles="$roles --role ${2:?--role needs control-plane or worker}"; shift ;;
    --role=*) roles="$roles --role ${1#*=}" ;;
    --check) check_only=1 ;;
    --force) force=1 ;;
    --hold) hold=1 ;;
    --rollback) rollback=1 ;;
    -h | --help) sed -n '2,/^set/{/^set/d;s/^# \{0,1\}//;p;}' "$0"; exit 0 ;;
    *) echo "install.sh: $1 is no option; --help lists them" >&2; exit 2 ;;
    esac
    shift
done
[ "$hold$rollback" != 11 ] || { echo "install.sh: --hold and --rollback exclude each other" >&2; exit 2; }

fail() { echo "install.sh: $*" >&2; exit 1; }

case $prefix in
/home/* | /root/* | /run/* | /tmp/* | /var/tmp/* | /root | /home | /run | /tmp | /var/tmp)
    fail "--prefix $prefix: the daemons are not let in there; take one like /usr/local or /opt/trellis" ;;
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
unit_files="trellis.target trellis-pods.slice trellis-pods.service trellis-netd.service
trellis-control-plane.service trellis-node-agent.service"
# Each as NAME-IN-THE-RELEASE:PATH-BELOW-$config.
config_files="sysusers.conf:sysusers.d/trellis.conf tmpfiles.conf:tmpfiles.d/trellis.conf
modules.conf:modules-load.d/trellis.conf sysctl.conf:sysctl.d/60-trellis.conf"
# What the last update replaced, in the layout of a release.
previous=$lib/previous
# Exists while the installed programs may be of two releases.
incomplete=$lib/incomplete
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

# This needs no program, so it also works if the installed ones are broken.
check_member_level() {
    [ -e "$member/member.json" ] || return 0
    level=$(member_level)
    [ -n "$level" ] || fail "cannot roll back: $member/member.json has no feature level"
    [ "$level" -le 3 ] ||
        fail "cannot roll back: this member is at feature level $level, and the previous release only supports 3; restore a backup instead"
}

check_rollback() {
    [ -e /etc/trellis/node.json ] || return 0
    from=$(version_of "$prefix/bin/trellis") to=$(version_of "$previous/bin/trellis")
    # A patch release adds no feature level. Of the three releases that are called 0.1.0, the last has key rotation.
    if [ "$to" != 0.1.0 ] && [ "${to%.*}" = "${from%.*}" ]; then return 0; fi
    if [ "$to" != 0.1.0 ] || ! "$previous/bin/trellis" cluster rotate --help >/dev/null 2>&1; then
        fail "cannot roll back: the programs in $previous are not those of commit 1df8cd4e, the release before this one"
    fi
    check_member_level
    # `trellis` is replaced last, so an interrupted rollback has only restarts left.
    if cmp -s "$prefix/bin/trellis" "$previous/bin/trellis"; then return 0; fi
    is_downgrade=1
    verdict=0
    "$prefix/bin/trellis" node check-rollback || verdict=$?
    case $verdict in
    0) ;;
    4) fail "nothing was changed" ;;
    *)
        [ -z "$check_only" ] || exit 1
        [ -n "$force" ] || fail "nothing was changed; use --force only if the upgrade is held and was not finalized"
        echo "install.sh: warning: rolling back without the cluster's confirmation" >&2
        ;;
    esac
}

if [ -n "$rollback" ]; then
    [ "$(id -u)" = 0 ] || fail "a rollback needs root: sudo $0 --rollback"
    [ -d "$previous" ] || fail "cannot roll back: there are no previous programs in $previous"
    here=$previous
fi

for program in $daemons trellis; do
    [ -x "$here/bin/$program" ] || fail "$here/bin/$program is missing: run this from an unpacked release"
done
"$here/bin/trellis" version --client >/dev/null 2>&1 ||
    fail "$here/bin/trellis does not run here ($(uname -m)): this release is for $(cat "$here/ARCH" 2>/dev/null || echo another machine); $("$here/bin/trellis" version --client 2>&1 | head -1)"

for program in $daemons; do
    missing=$(ldd "$here/bin/$program" 2>&1 | grep 'not found' || true)
    [ -z "$missing" ] || fail "$program lacks $(echo $missing): this machine needs glibc, libgcc and libseccomp (Debian: libgcc-s1, libseccomp2)"
done

# The bundles of Debian and Alpine, Fedora, and SUSE.
[ -s /etc/ssl/certs/ca-certificates.crt ] || [ -s /etc/pki/tls/certs/ca-bundle.crt ] || [ -s /etc/ssl/ca-bundle.pem ] ||
    echo "install.sh: warning: no CA certificates found, so image pulls will fail; install ca-certificates" >&2

if [ -n "$rollback" ]; then
    check_rollback
else
    echo "Looking at this machine:"
    # A node whose DNS is broken must still be able to upgrade.
    # shellcheck disable=SC2086
    if ! "$here/bin/trellis" node check --skip-dns $roles; then
        [ -n "$force" ] || fail "nothing was changed (--force goes on nevertheless)"
    fi
fi
[ -z "$check_only" ] || exit 0
[ "$(id -u)" = 0 ] || fail "installing is root's to do: sudo $0"
if [ "$prefix" != /usr ] && [ -e /usr/lib/systemd/system/trellis.target ]; then
    fail "Trellis is installed here by its packages, and two at a time would be in each other's way: install the new packages, or take them off first with \`apt-get remove trellis-node\`, which keeps keys and data"
fi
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

clean_up() {
    each_file unstage
    rm -rf "$rendered"
    for service in $stopped; do systemctl start --no-block "$service"; done
    [ -z "$is_unfinished" ] || echo "install.sh: this machine may run programs of two releases; repeat the command" >&2
}

# keep FILE PATH-IN-A-RELEASE
keep() {
    [ ! -e "$1" ] || ln "$1" "$previous.new/$2" 2>/dev/null || cp -p "$1" "$previous.new/$2"
}

# Neither a repeated nor a resumed update replaces what is kept.
keep_previous() {
    [ ! -e "$incomplete" ] || return 0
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
    echo "  kept    the previous programs in $previous"
}

request_hold() {
    if [ ! -e "$member/member.json" ]; then
        [ ! -e /etc/trellis/pki/member.crt ] || fail "--hold: this member has no data in $member; nothing was changed"
        echo "install.sh: warning: --hold has no effect here, because this machine is not a control-plane member" >&2
        hold=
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
    for _ in $(seq 120); do
        if [ ! -e "$member/upgrade-hold" ]; then
            echo "The feature level is held. See \`trellis cluster upgrade status\`."
            [ "$(member_level)" -le 3 ] ||
                echo "install.sh: warning: this upgrade was already final, so the hold only affects the next one" >&2
            return 0
        fi
        sleep 1
    done
    fail "the programs are installed, but the cluster has not recorded the hold yet; this member keeps the feature level from rising meanwhile. See journalctl -u trellis-control-plane"
}

stop_for_downgrade() {
    for service in trellis-control-plane trellis-node-agent; do
        [ "$(systemctl is-active $service || true)" != inactive ] || continue
        stopped="$stopped $service"
        systemctl stop $service
    done
    # The level may have risen since the check.
    check_member_level
    cmp -s "$lib/trellis-node-agent" "$previous/bin/trellis-node-agent" || "$lib/trellis-node-agent" prepare-rollback ||
        echo "install.sh: warning: bind mounts below /var/lib/kubelet/pods may stay until the next reboot" >&2
}

echo "Installing Trellis $(version_of "$here/bin/trellis") below $prefix:"
rendered=$(mktemp -d /run/trellis-install.XXXXXX)
trap clean_up EXIT
trap 'exit 1' HUP INT TERM
for file in $unit_files; do sed "s|@LIBDIR@|$lib|g" "$here/systemd/$file" >"$rendered/$file"; done
each_file stage
[ -z "$hold" ] || request_hold
[ -z "$is_downgrade" ] || stop_for_downgrade
chmod 755 "$lib"
[ -n "$rollback" ] || keep_previous
: >"$incomplete"
is_unfinished=1
each_file replace
sync -f "$lib"
rm "$incomplete"
[ -n "$changed" ] || echo "  everything was there already"

for user in trellis trellis-netd; do
    getent passwd "$user" >/dev/null || echo "  new     user $user"
done
systemd-sysusers "$config/sysusers.d/trellis.conf"
systemd-tmpfiles --create "$config/tmpfiles.d/trellis.conf"
for module in $(cat "$here/systemd/modules.conf"); do
    # Built into the kernel is as good.
    modprobe -q "$module" || true
done
systemctl daemon-reload
systemctl is-enabled --quiet trellis.target 2>/dev/null || {
    systemctl --quiet enable trellis.target
    echo "  enabled trellis.target at boot"
}
# systemd knows these as symbolic links only of units that exist.
for service in trellis-netd trellis-control-plane trellis-node-agent; do
    # Who waits for its start may wait for long: it is not waited for.
    case $(systemctl is-active $service || true) in
    active) wait= ;;
    activating) wait=--no-block ;;
    *) continue ;;
    esac
    # An update before this one may have been interrupted: the program that runs is not there any more.
    running=$(readlink "/proc/$(systemctl show --property MainPID --value $service)/exe" || true)
    case " $changed $running " in
    *" $service "* | *" $service.service "* | *" trellis-shim "* | *" (deleted) "*)
        # shellcheck disable=SC2086
        systemctl restart $wait $service || fail "$service does not start any more: journalctl -u $service; Pods run on, the other daemons were left as they are"
        echo "  restarted $service"
        ;;
    esac
done
is_unfinished=
[ -z "$rollback" ] || rm -rf "$previous"
for service in $stopped; do
    timeout 120 systemctl start "$service" || fail "the previous programs are installed, but $service has not started: journalctl -u $service"
    echo "  started $service"
done

if [ -e /etc/trellis/node.json ]; then
    # After an uninstall that kept the data, nothing runs yet.
    systemctl start --no-block trellis.target
    echo "This machine is a node already: its Pods run on."
    [ -z "$hold" ] || await_hold
else
    cat <<END
Installed. On the first machine:
  sudo trellis cluster init --advertise-address ADDRESS
On each other one, with a token of \`sudo trellis cluster token create\`:
  sudo trellis cluster join --token TOKEN --server ADDRESS-OF-A-MEMBER
END
fi
