#!/bin/bash
# step.sh RUN THEN: times the commands RUN, and then runs the commands THEN, which check the result and tidy up.
# It prints the seconds of RUN: elapsed, in user mode and in the kernel. The output of RUN is in the file `out`.
#
# CLIENT is the program to measure, and N the size of the input. KUBECONFIG and TRELLIS_CONFIG select the cluster.
set -euo pipefail
unset {http,https,all}_proxy {HTTP,HTTPS,ALL}_PROXY
export LC_ALL=C KUBECACHEDIR=$PWD/cache HELM_CACHE_HOME=$PWD/cache

client() { "$CLIENT" "$@"; }

# expect NUMBER COMMAND...: the command prints that many lines.
expect() {
    local found
    found=$("${@:2}" | wc -l)
    [ "$found" = "$1" ] || { echo "expected $1 lines, and got $found from: ${*:2}" >&2; return 1; }
}

# eventually COMMAND...
eventually() { until "$@" 2>/dev/null; do sleep 0.2; done; }

# inside SCRIPT: runs it in the Pod `files`.
inside() { kubectl exec files -- sh -c "cd /data && $1"; }

# The file blob$N of N random bytes, and its checksum, here and in the Pod.
provide_blob() {
    [ -e "blob$N" ] || { head -c "$N" /dev/urandom >"blob$N" && md5sum <"blob$N" >"blob$N.md5"; }
    inside "test -e blob$N" 2>/dev/null || kubectl cp "blob$N" "files:/data/blob$N"
    sync -f .
}

# The directory tree$N of N files of 1 KiB, and their checksum, here and in the Pod.
provide_tree() {
    if [ ! -e "tree$N" ]; then
        mkdir "tree$N"
        head -c $((N * 1024)) /dev/urandom | split -b 1024 -a 4 - "tree$N/"
        cat "tree$N"/* | md5sum >"tree$N.md5"
    fi
    kubectl cp "tree$N" "files:/data/tree$N"
    sync -f .
}

# objects API_VERSION KIND FIELD VALUE: N manifests.
objects() {
    local number
    for number in $(seq "$N"); do
        printf -- '---\napiVersion: %s\nkind: %s\nmetadata: {name: item%s, labels: {set: everyday}}\n%s: {key: %s}\n' \
            "$1" "$2" "$number" "$3" "$4"
    done
}

# pod_spec RESTART_POLICY SCRIPT
pod_spec() {
    echo "{restartPolicy: $1, terminationGracePeriodSeconds: 1, volumes: [{name: data, emptyDir: {}}],
        containers: [{name: main, image: $IMAGE, command: [sh, -c, '$2'], volumeMounts: [{name: data, mountPath: /data}]}]}"
}

# download PATH: starts a port-forward to the Pod `files`, gets the path or curl's range of paths, and ends it.
download() {
    local line
    coproc forwarder { exec "$CLIENT" port-forward pod/files :8080; }
    # shellcheck disable=SC2154
    forwarder_pid=$forwarder_PID
    trap 'kill "$forwarder_pid"' EXIT
    read -r line <&"${forwarder[0]}"
    [[ $line =~ 127\.0\.0\.1:([0-9]+) ]]
    curl --disable --silent --show-error --fail --fail-early "http://127.0.0.1:${BASH_REMATCH[1]}/$1"
    trap - EXIT
    kill "$forwarder_pid"
    wait "$forwarder_pid" || true
}

TIMEFORMAT='%3R %3U %3S'
{ time { eval "$1" >out 2>&3; }; } 3>&2 2>&1
eval "$2" >&2
rm out
