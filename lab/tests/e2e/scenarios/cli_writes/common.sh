# shellcheck shell=sh
# Helpers of the scripts beside this one, which run in a Namespace of their own.

fail() { echo "$*" >&2; exit 1; }

# has TYPE/NAME JSONPATH VALUE
has() {
    found=$(trellis get "$1" -o "jsonpath=$2")
    [ "$found" = "$3" ] || fail "$1 $2 is '$found', not '$3'"
}

# says TEXT COMMAND...: it succeeds, and prints the text.
says() {
    text=$1
    shift
    said=$("$@" 2>&1) || fail "$*: $said"
    case $said in *"$text"*) ;; *) fail "$* did not say '$text': $said" ;; esac
}

# refused CODE TEXT COMMAND...
refused() {
    want=$1 text=$2 code=0
    shift 2
    said=$("$@" 2>&1) || code=$?
    case $code:$said in "$want":*"$text"*) ;; *) fail "$* exited with $code, not with $want and '$text': $said" ;; esac
}

# web NAME SPEC POD_SPEC: writes web.yaml. Both arguments are further fields.
web() {
    cat >web.yaml <<END
---
{apiVersion: apps/v1, kind: Deployment, metadata: {name: $1}, spec: {$2 paused: true, selector: {matchLabels: {app: $1}},
     template: {metadata: {labels: {app: $1}}, spec: {$3 containers: [{name: web, image: none.test/web}]}}}}
END
}
