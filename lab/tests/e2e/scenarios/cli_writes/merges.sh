# shellcheck shell=sh source-path=SCRIPTDIR
# What must hold with members of this release and of the one before it.
. ./common.sh

secret() { echo "--- {apiVersion: v1, kind: Secret, metadata: {name: db}, stringData: {$1}}" >secret.yaml; }
secret 'user: app, pw: old'
says 'secret/db created' trellis apply -f secret.yaml
says 'secret/db unchanged' trellis apply -f secret.yaml
trellis patch secret db -p '{"data": {"theirs": "eA==", "absent": null}}'
refused 1 'pw' trellis patch secret db -p 'stringData: {pw: 123456}'
secret 'pw: null'
refused 1 'stringData.pw has no value' trellis apply --server-side -f secret.yaml
says 'secret/db configured' trellis apply -f secret.yaml
has secret/db '{.data}' '{"pw":"b2xk","theirs":"eA=="}'
says '(no change)' trellis patch secret db -p 'stringData: {pw: old}'
for type in strategic merge; do
    refused 4 'modified' trellis patch secret db --type=$type -p '{metadata: {resourceVersion: "1"}, data: {pw: null}}'
    refused 4 'UID' trellis patch secret db --type=$type -p '{metadata: {uid: other}, data: {pw: null}}'
done
refused 2 'the selector is empty' trellis delete secret -l ' '
refused 2 'the selector is empty' trellis delete secret --field-selector ,
trellis patch secret db -p 'data: {theirs: null}' --dry-run=server
has secret/db '{.data}' '{"pw":"b2xk","theirs":"eA=="}'

order='{.spec.template.spec.initContainers[*].name}'
web web '' 'initContainers: [{name: migrate, image: a}],'
trellis apply -f web.yaml
trellis patch -f web.yaml --type=json \
    -p '[{op: add, path: /spec/template/spec/initContainers/-, value: {name: injected, image: a}}]'
web web '' 'initContainers: [{name: migrate, image: a}, {name: seed, image: a}],'
trellis apply -f web.yaml
trellis patch deploy/web -p 'spec: {template: {spec: {initContainers: [{name: wait, image: a}]}}}'
has deploy/web "$order" 'wait migrate seed injected'
says unchanged trellis apply -f web.yaml
refused 2 'the selector is empty' trellis rollout resume deploy -l ''

says '"replicas": 0' trellis scale -f web.yaml --replicas=0 -o json
refused 1 'was 0' trellis scale deploy/web --current-replicas=1 --replicas=2
says 'kind: Scale' trellis patch deploy/web --subresource=scale -p 'spec: {replicas: 2}' -o yaml
refused 1 'unknown field "spec.replica"' env EDITOR="sed -i 's/^  replicas: 2/  replica: 3/'" trellis edit deploy/web
has deploy/web '{.spec.replicas}' 2
# The editor is a second writer too.
EDITOR="trellis set env deploy/web A=b; sed -i 's/^  replicas: 2/  replicas: 0/'" trellis edit -f web.yaml
has deploy/web '{.spec.replicas} {..env[*].name}' '0 A A A A A'
refused 4 'modified during the edit' \
    env EDITOR="trellis scale deploy/web --replicas=1; sed -i 's/^  replicas: 0/  replicas: 3/'" trellis edit deploy/web

trellis get secret db -o yaml >copy.yaml
says secret/db trellis delete -f copy.yaml -o name
trellis create -f copy.yaml
trellis label -f copy.yaml a=b
trellis annotate -f copy.yaml c=d
has secret/db '{.data.pw} {.metadata.labels.a} {.metadata.annotations.c}' 'b2xk b d'
trellis delete secret/db deploy/web
