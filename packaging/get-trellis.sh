#!/bin/sh
# Downloads, verifies and installs a release of Trellis.
# The braces make the shell read the whole script first, so a truncated copy runs nothing.
{
set -eu

# `make artifacts RELEASE_URL=...` fills this in.
default_url=''

usage() {
    cat <<'END'
Usage: get-trellis.sh [OPTION...] [demo [FLAG...] | init [FLAG...] | join FLAG...]

  demo              install the programs, run `trellis-lab up FLAG...` and the demo
  init, join        install a node, and run `trellis cluster init|join FLAG...`

  --url URL         the directory with SHA256SUMS and the tarballs (or TRELLIS_RELEASE_URL)
  --sha256 SUM      also require this checksum of the tarball
  --prefix DIR      install into DIR/bin and DIR/lib/trellis (default: a node's prefix, else /usr/local)
  --programs-only   install no systemd units; the default where systemd is not running
  --role ROLE       control-plane or worker (repeatable): the roles for install.sh, and for init or join
  --force, --hold, --no-hold
                    passed to the release's install.sh, which holds an upgrade by default
END
}

fail() { printf 'get-trellis: %s\n' "$1" >&2; exit "${2:-1}"; }
refuse() { fail "$1; nothing was installed"; }

# download NAME LIMIT_MIB
download() (
    ulimit -f $(($2 * 2048)) 2>/dev/null || true
    if command -v curl >/dev/null; then
        case $url in https:*) redirects=https ;; *) redirects=http,https ;; esac
        curl -fsSL --globoff --proto-redir "=$redirects" --connect-timeout 30 --speed-limit 1 --speed-time 60 \
            --max-filesize $(($2 * 1048576)) -o "$work/$1" "$url/$1"
    elif command -v wget >/dev/null; then
        wget -q -t 1 -T 60 -O "$work/$1" "$url/$1"
    else
        refuse "curl or wget is required"
    fi || refuse "cannot download $url/$1 (limit: $2 MiB)"
)

unpack_release() {
    case $(uname -sm) in
    "Linux x86_64") machine=x86_64 ;;
    "Linux aarch64" | "Linux arm64") machine=aarch64 ;;
    *) refuse "there is no release for $(uname -sm); on macOS and Windows, use the container image" ;;
    esac
    download SHA256SUMS 1
    entry=$(grep -E "^[0-9a-f]{64} [ *]trellis-[0-9][0-9A-Za-z.+-]*-$machine-linux\.tar\.gz$" "$work/SHA256SUMS") ||
        refuse "$url/SHA256SUMS lists no tarball for $machine"
    [ "$(echo "$entry" | wc -l)" = 1 ] || refuse "$url/SHA256SUMS lists several tarballs for $machine"
    tarball=${entry##*[ *]}
    echo "Downloading $tarball"
    download "$tarball" 1024
    actual=$(sha256sum <"$work/$tarball" | cut -d' ' -f1)
    for expected in "${entry%% *}" "${pinned:-$actual}"; do
        [ "$actual" = "$expected" ] || refuse "wrong checksum of $tarball: expected $expected, got $actual"
    done
    mkdir "$release"
    tar -xzof "$work/$tarball" -C "$release" --strip-components 1 || refuse "cannot unpack $tarball in $work"
    for program in $programs; do
        [ -f "$release/bin/${program##*/}" ] || refuse "$tarball has no ${program##*/}"
        "$release/bin/${program##*/}" --version >/dev/null ||
            refuse "${program##*/} does not run here (if $work is mounted noexec, set TMPDIR)"
    done
}

# Copies all programs before it replaces any, so that a full disk leaves the installed ones intact.
install_programs() {
    mkdir -p "$prefix/bin" "$prefix/lib/trellis" || refuse "cannot write to $prefix: use sudo or --prefix"
    staged=$programs
    for program in $programs; do
        [ ! -d "$prefix/$program" ] || refuse "$prefix/$program is a directory"
        install -m 755 "$release/bin/${program##*/}" "$prefix/$program.$$" || refuse "cannot write $prefix/$program"
    done
    for program in $programs; do mv -f "$prefix/$program.$$" "$prefix/$program"; done
    echo "Installed the programs of ${tarball%.tar.gz} in $prefix, without systemd units."
    case :$PATH: in *":$prefix/bin:"*) ;; *) printf 'Add %s/bin to your PATH.\n' "$prefix" ;; esac
}

# The prefix of a node that install.sh has installed, if there is one.
find_prefix() {
    for unit in /etc/systemd/system/trellis-netd.service /usr/lib/systemd/system/trellis-netd.service; do
        line=$(grep -s '^ExecStart=.*/lib/trellis/' "$unit") || continue
        line=${line#*=}
        [ ! -e "${line%/*}/uninstall.sh" ] || echo "${line%/lib/trellis/*}"
        return
    done
}

# roles_in FLAG...: the roles that flags of `cluster init` or `cluster join` ask for, as --role flags; empty if none do.
roles_in() {
    member='' worker='' previous=''
    for flag; do
        case $previous=$flag in
        --role=control-plane | *=--role=control-plane) member=1 ;;
        --role=worker | *=--role=worker) worker=1 ;;
        *=--control-plane) member=1 worker=1 ;;
        esac
        previous=$flag
    done
    for flag; do [ "$flag" != --no-worker ] || member=1 worker=''; done
    echo "${member:+ --role control-plane}${worker:+ --role worker}"
}

clean_up() {
    for program in $staged; do rm -f "$prefix/$program.$$"; done
    rm -rf "$work"
}

programs="bin/trellis bin/trellis-lab lib/trellis/trellis-control-plane lib/trellis/trellis-netd
lib/trellis/trellis-node-agent lib/trellis/trellis-shim"
url=${TRELLIS_RELEASE_URL:-$default_url}
prefix='' role_flags='' pinned='' action='' programs_only='' node='' node_flags='' staged=''
while [ $# -gt 0 ] && [ -z "$action" ]; do
    option=$1 value=-
    shift
    case $option in
    --url=* | --sha256=* | --prefix=* | --role=*) value=${option#*=} option=${option%%=*} ;;
    --url | --sha256 | --prefix | --role) value=${1:-}; [ $# = 0 ] || shift ;;
    esac
    [ -n "$value" ] || fail "$option needs a value" 2
    case $option in
    --url) url=$value ;;
    --sha256) pinned=$(printf %s "$value" | tr A-F a-f) ;;
    --prefix) prefix=$value ;;
    --programs-only) programs_only=$option ;;
    --role)
        case $value in control-plane | worker) ;; *) fail "--role must be control-plane or worker" 2 ;; esac
        node=$option role_flags="$role_flags --role $value"
        ;;
    --force | --hold | --no-hold) node=$option node_flags="$node_flags $option" ;;
    init | join) action=$option node=$option ;;
    demo) action=$option programs_only=$option ;;
    -h | --help) usage; exit 0 ;;
    *) fail "unknown argument $option; see --help" 2 ;;
    esac
done
case $url in
http://?* | https://?* | file:///*) url=${url%/} ;;
*) fail "set --url or TRELLIS_RELEASE_URL to the release's https://, http:// or file:/// directory" 2 ;;
esac
[ -z "$node" ] || [ -z "$programs_only" ] || fail "$node cannot be combined with $programs_only" 2
[ -n "$prefix$programs_only" ] || prefix=$(find_prefix)
case ${prefix:=/usr/local} in /*) prefix=${prefix%/} ;; *) fail "--prefix must be an absolute path" 2 ;; esac
# shellcheck disable=SC2086
roles=$(roles_in $role_flags) cluster_flags=''
if [ -n "$roles" ] && [ -n "$action" ]; then
    case $(roles_in "$@"):$action:$roles in
    "$roles":*) ;;
    :init:*) cluster_flags=$roles ;;
    :join:*control-plane*worker) cluster_flags=--control-plane ;;
    :join:*control-plane) cluster_flags="--control-plane --no-worker" ;;
    :join:*) ;;
    *) fail "the flags after $action ask for other roles than --role does" 2 ;;
    esac
fi
if [ "$action" = demo ]; then
    # The demo kills a node, so it must get the lab that `up` created, whatever a topology file calls it.
    export TRELLIS_LAB="${TRELLIS_LAB:-lab}"
    for flag; do
        case $flag in -n* | --name*) fail "name the lab with TRELLIS_LAB instead of $flag" 2 ;; esac
    done
fi
[ -n "$node" ] || [ -d /run/systemd/system ] || programs_only=yes
# Only install.sh restarts a node's daemons and keeps the previous ones.
if [ -n "$programs_only" ] && grep -qsF "=$prefix/lib/trellis/" /etc/systemd/system/trellis-netd.service \
    /usr/lib/systemd/system/trellis-netd.service; then
    refuse "a node is installed in $prefix: upgrade it without demo or --programs-only, or choose another --prefix"
fi

umask 022
work=$(mktemp -d "${TMPDIR:-/var/tmp}/get-trellis.XXXXXX")
release=$work/release
trap clean_up EXIT
trap 'exit 130' HUP INT TERM
unpack_release
[ "$action" != demo ] || "$release/scripts/need" lab || refuse "this machine cannot run a lab"
if [ -n "$programs_only" ]; then
    install_programs
else
    # shellcheck disable=SC2086
    "$release/install.sh" --prefix "$prefix" $roles $node_flags
fi
# shellcheck disable=SC2086
case $action in
init | join) "$prefix/bin/trellis" cluster "$action" $cluster_flags "$@" ;;
demo)
    "$prefix/bin/trellis-lab" up --if-missing "$@"
    "$prefix/bin/trellis-lab" demo
    ;;
esac
}
