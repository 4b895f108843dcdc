# The program of a client Pod, run by the test's own busybox. The text before it defines _port, _token and the
# check's functions do_*. Variables begin with _ to leave the user's environment alone.

_dir=${0%/*}
_box=$_dir/busybox
export PATH=$PATH:$_dir/bin

# Runs a command. The image's program goes first, although busybox's shell would prefer its own applet.
run() {
    _program=$1
    shift
    case $_program in
    */*) ;;
    *)
        IFS=:
        for _path in $PATH; do
            if [ -f "$_path/$_program" ] && [ -x "$_path/$_program" ]; then
                _program=$_path/$_program
                break
            fi
        done
        unset IFS
        ;;
    esac
    "$_program" "$@"
}

# Answers one order with "EXIT_CODE LENGTH" and that many bytes: the values that were read, or the error.
answer() {
    (
        [ "$_index" = - ] || export KEY=$_index
        "do_$_action"
    ) </dev/null >"$_dir/out" 2>"$_dir/err"
    _code=$?
    if [ $_code != 0 ]; then
        "$_box" cat "$_dir/out" "$_dir/err" | "$_box" tail -c 4096 >"$_dir/error"
        _body=$_dir/error
    elif [ "$_action" = read ]; then
        _body=$_dir/out
    else
        echo "0 0"
        return
    fi
    echo "$_code $("$_box" wc -c <"$_body")"
    "$_box" cat "$_body"
}

do_commands() {
    _dir=$_dir/client$1
    "$_box" rm -rf "$_dir"
    "$_box" mkdir "$_dir"
    while read -r _action _index VALUE; do
        export VALUE
        answer
    done
}

# In the rest, descriptor 3 is a connection to the node's relay, and the process group has everything that serves it.
# The relay closes the connection to kill them. Busybox's cat would hold a pipe's lock while it waits for input.
copy() {
    "$_box" dd bs=65536 2>/dev/null
    kill -KILL 0
}

# Ends the command's output with a marker, the end of its standard error and its exit code.
supervise() {
    _end=$({ ("$@") 2>&1 >&3; echo " $?"; } | "$_box" tail -c 4096)
    printf '\0trellis-exit %s' "$_end" >&3
    kill -KILL 0
}

case $1 in
setup)
    do_setup </dev/null
    ;;
offer)
    exec 3<&0
    echo "$_token"
    read -r _job _first _second || exit
    if [ "$_job" = dial ]; then
        supervise "$_box" nc -w 20 "$_first" "$_second" -e "$_box" sh "$0" dialed &
    else
        echo started
        copy <&3 | supervise "do_$_job" "$_first" &
    fi
    ;;
dialed)
    echo started >&3
    copy <&3 &
    copy >&3
    ;;
*)
    # The relay always has one unused connection.
    trap 'exit 0' TERM
    while :; do
        "$_box" setsid "$_box" nc "$TRELLIS_CHAOS_NODE_IP" "$_port" -e "$_box" sh "$0" offer 2>/dev/null &
        wait $! || "$_box" sleep 0.1
    done
    ;;
esac
