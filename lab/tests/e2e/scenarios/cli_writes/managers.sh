# shellcheck shell=sh source-path=SCRIPTDIR
# Field managers, with both clients in turn.
. ./common.sh

managers() { kubectl get "$1" -n "$NAMESPACE" -o 'jsonpath={.metadata.managedFields[*].manager}' | xargs -n1 | sort | xargs; }
state='{.spec.replicas} {.spec.minReadySeconds} {..env[*].value}'
for client in trellis "kubectl -n $NAMESPACE"; do
    web web 'replicas: 1, minReadySeconds: 7,' ''
    trellis apply -f web.yaml
    trellis scale deploy/web --replicas=0
    trellis set env deploy/web MODE=safe
    trellis label deploy/web a=b
    says 'kubectl kubectl-client-side-apply kubectl-label kubectl-set' managers deploy/web
    # The field of the client-side apply goes, and those of other verbs stay.
    web web '' ''
    $client apply --server-side -f web.yaml
    has deploy/web "$state" '0  safe'
    web web 'replicas: 1,' ''
    refused 4 '--force-conflicts' trellis apply --server-side -f web.yaml
    says serverside-applied trellis apply --server-side --force-conflicts -f web.yaml
    has deploy/web "$state" '1  safe'
    trellis delete deploy/web
done

trellis create configmap saved --from-literal=a=1 --from-literal=b=2 --save-config --field-manager=mine
says mine managers configmap/saved
trellis create configmap saved --from-literal=a=1 --dry-run=client -o yaml | trellis apply -f -
has configmap/saved '{.data}' '{"a":"1"}'

web undone 'replicas: 0,' ''
trellis apply -f web.yaml
trellis rollout resume deploy/undone
trellis rollout status deploy/undone --timeout=60s
trellis set image deploy/undone web=none.test/other
trellis rollout status deploy/undone --timeout=60s
says 'revision 1 (server dry run)' trellis rollout undo deploy/undone --dry-run=server
has deploy/undone '{..image}' none.test/other
