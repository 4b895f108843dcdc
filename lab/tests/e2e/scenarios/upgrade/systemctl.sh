#!/bin/sh
# Stands in for systemctl on a lab node, which has no systemd. The lab runs each daemon as `systemctl supervise PROGRAM ARGS`.
state=/run/services
verb=$1
for unit; do :; done

stop() {
    touch "$state/$unit/stopped"
    while kill "$(cat "$state/$unit/pid")" 2>/dev/null; do sleep 0.5; done
}

case $verb in
supervise)
    shift
    own=$state/${1##*/}
    mkdir -p "$own"
    while sleep 0.2; do
        [ ! -e "$own/stopped" ] || continue
        "$@" &
        echo $! >"$own/pid"
        wait
    done
    ;;
is-active) if [ -d "$state/$unit" ] && [ ! -e "$state/$unit/stopped" ]; then echo active; else echo inactive; fi ;;
show) cat "$state/$unit/pid" ;;
daemon-reload) [ -z "${FAIL_RELOAD:-}" ] ;;
stop) stop ;;
start) rm -f "$state/$unit/stopped" ;;
restart) stop && rm "$state/$unit/stopped" ;;
esac
