"""grpc_clients.py GRPCURL TRELLIS_LAB MANUAL: tests the current lab's three members with grpcurl and grpcio, and breaks it."""

import base64
import json
import os
import re
import subprocess
import sys
import threading
import time
from pathlib import Path

import grpc
from google.protobuf import descriptor_pb2, json_format, message_factory

GRPCURL, LAB, MANUAL = sys.argv[1:]
API, AUTHORITY = "trellis.api.v1.", "control-plane.trellis"
STANDARD = [("trellis-error-details", "standard")]
CERTIFICATE = ["-cert", "certificate", "-key", "key"]
LIMIT = 90

config = json.loads(Path(os.environ["TRELLIS_CONFIG"]).read_text())
context = config["contexts"][config["current"]]
endpoints = [endpoint.removeprefix("https://") for endpoint in context["endpoints"]]
for part in ["ca", "certificate", "key"]:
    Path(part).write_text(context[part])


def grpcurl(flags, *words, stdin=subprocess.DEVNULL, member=0):
    command = [GRPCURL, "-cacert", "ca", "-authority", AUTHORITY, "-max-time", str(LIMIT), *flags, endpoints[member], *words]
    return subprocess.Popen(command, text=True, stdin=stdin, stdout=subprocess.PIPE, stderr=subprocess.STDOUT)


def connect(member=0, parts=("ca", "key", "certificate"), options=()):
    credentials = grpc.ssl_channel_credentials(*(context[part].encode() for part in parts))
    return grpc.secure_channel(endpoints[member], credentials, [("grpc.ssl_target_name_override", AUTHORITY), *options])


def reflect():
    files = {}
    for symbol in [API + "Resources", "google.rpc.Status", "google.rpc.ErrorInfo"]:
        process = grpcurl([*CERTIFICATE, "-protoset-out", "set"], "describe", symbol)
        output = process.communicate()[0]
        assert process.returncode == 0, output
        files.update((file.name, file) for file in descriptor_pb2.FileDescriptorSet.FromString(Path("set").read_bytes()).file)
    return list(files.values())


files = reflect()
types = message_factory.GetMessages(files)
methods = {f"{service.name}/{method.name}": method for file in files for service in file.service for method in service.method}
# As a stream, a request can be left unfinished.
methods["Cluster/Join"].client_streaming = True
Path("set").write_bytes(descriptor_pb2.FileDescriptorSet(file=files).SerializeToString())
admin, anonymous = connect(), connect(parts=["ca"])
tested = set()


def call(name, request, channel=admin, timeout=LIMIT, metadata=()):
    """Returns the replies as a stream, which a unary call also is on the wire."""
    method = methods[name]
    message = json_format.ParseDict(request, types[method.input_type[1:]]())
    stub = channel.unary_stream(f"/{API}{name}", response_deserializer=types[method.output_type[1:]].FromString)
    return stub(message.SerializeToString(), timeout=timeout, metadata=metadata)


def failure(replies):
    try:
        list(replies)
    except grpc.RpcError as error:
        return error
    raise AssertionError("the call succeeded")


def until(attempt):
    deadline = time.monotonic() + LIMIT
    while True:
        try:
            return attempt()
        except (AssertionError, grpc.RpcError):
            if time.monotonic() > deadline:
                raise
            time.sleep(0.2)


def details(error, name):
    return types[name].FromString(dict(error.trailing_metadata())["grpc-status-details-bin"])


def verify(code, reason, legacy, standard, go, field=None):
    legacy, standard = failure(legacy), failure(standard)
    assert legacy.code().name == standard.code().name == code, (code, legacy, standard)
    old, new = details(legacy, API + "StatusDetails"), details(standard, "google.rpc.Status")
    # grpcio-status refuses details that disagree with the call.
    assert (new.code, new.message) == (standard.code().value[0], standard.details())
    info, invalid = types["google.rpc.ErrorInfo"](), types["google.rpc.BadRequest"]()
    assert new.details[0].Unpack(info) and info.reason == old.reason == reason, (reason, old, new)
    printed = go.communicate()[0]
    assert f"Code: {code.title().replace('_', '')}\n" in printed and f'"reason": "{reason}"' in printed, printed
    if field:
        assert new.details[1].Unpack(invalid) and invalid.field_violations[0].field == old.causes[0].field == field
        assert f'"field": "{field}"' in printed and f"Message: {legacy.details()}" in printed, printed
    tested.add((code, reason))
    print("ok", code, reason, flush=True)


def start_all(name, request, channel=admin):
    Path("request").write_text(json.dumps(request))
    with open("request") as stdin:
        go = grpcurl([*(CERTIFICATE if channel is admin else ["-protoset", "set"]), "-d", "@"], API + name, stdin=stdin)
    return call(name, request, channel), call(name, request, channel, metadata=STANDARD), go


def expect(code, reason, name, request, channel=admin, field=None):
    verify(code, reason, *start_all(name, request, channel), field)


def key(name, kind="ConfigMap", namespace="default", group=""):
    return {"key": {"group": group, "kind": kind, "namespace": namespace, "name": name}}


def write(target, metadata={}, **fields):
    group, kind, _, name = target["key"].values()
    content = {"apiVersion": f"{group}/v1".lstrip("/"), "kind": kind, "metadata": {"name": name, **metadata}, **fields}
    return {**target, "json": base64.b64encode(json.dumps(content).encode()).decode()}


def apply(target, channel=admin, **fields):
    return until(lambda: next(call("Resources/Apply", write(target, **fields), channel))).object.revision


def lab(*words):
    subprocess.run([LAB, *words], check=True)


def wrong_requests():
    apply(key("a"))
    expect("NOT_FOUND", "NotFound", "Resources/Get", key("absent"))
    expect("ALREADY_EXISTS", "AlreadyExists", "Resources/Create", write(key("a")))
    expect("ABORTED", "Conflict", "Resources/Update", write(key("a"), {"resourceVersion": "1"}))
    expect("FAILED_PRECONDITION", "Conflict", "Cluster/TransferLeader", {"member": "absent"})
    expect("INVALID_ARGUMENT", "Invalid", "Resources/Create", write(key("é")), field="metadata.name")
    expect("INVALID_ARGUMENT", "BadRequest", "Resources/List", {**key(""), "labelSelector": "a in ("})
    expect("UNAUTHENTICATED", "Unauthorized", "Resources/Get", key("a"), anonymous)
    expect("PERMISSION_DENIED", "Forbidden", "Resources/Delete", key("kube-system", "Namespace", ""))
    expect("OUT_OF_RANGE", "Expired", "Resources/Watch", {**key(""), "fromRevision": 1 << 40})
    expect("RESOURCE_EXHAUSTED", "RequestEntityTooLarge", "Cluster/TransferLeader", {"member": "x" * 20_000})
    many = write(key("many"), data={f"é {index}": "" for index in range(500)})
    for metadata in [(), STANDARD]:
        assert failure(call("Resources/Create", many, metadata=metadata)).code().name == "INVALID_ARGUMENT"


def refusals():
    pod, spec = key("guarded", "Pod"), {"schedulerName": "none", "containers": [{"name": "c", "image": "none"}]}
    apply(pod, spec=spec)
    status = {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}
    next(call("Resources/Update", {**write(pod, spec=spec, status=status), "subresource": "status"}))
    apply(key("all", "PodDisruptionBudget", group="policy"), spec={"minAvailable": 1, "selector": {}})
    expect("FAILED_PRECONDITION", "DisruptionBudget", "Evictions/Evict", pod)

    rule = {"apiGroups": [""], "apiVersions": ["v1"], "operations": ["CREATE"], "resources": ["limitranges"]}
    hook = {"name": "absent.trellis.test", "rules": [rule], "sideEffects": "None", "admissionReviewVersions": ["v1"]}
    hook["clientConfig"] = {"service": {"namespace": "default", "name": "absent"}}
    apply(key("absent", "ValidatingWebhookConfiguration", "", "admissionregistration.k8s.io"), webhooks=[hook])
    limits = {**write(key("a", "LimitRange"), spec={"limits": []}), "dryRun": True}
    until(lambda: expect("INTERNAL", "InternalError", "Resources/Create", limits))

    watches = []
    for _ in range(1024):
        watches.append(call("Resources/Watch", key("", "LimitRange")))
        next(watches[-1])
    expect("RESOURCE_EXHAUSTED", "TooManyRequests", "Resources/Watch", key(""))
    for watch in watches:
        watch.cancel()

    lab("daemon", "stop", "n3", "node-agent")
    expect("FAILED_PRECONDITION", "ServiceUnavailable", "Images/List", {"node": "n3"})


def deadlines():
    go = grpcurl(["-protoset", "set", "-d", "@"], API + "Cluster/Join", stdin=subprocess.PIPE)
    done = threading.Event()
    join = anonymous.stream_stream(f"/{API}Cluster/Join")
    # One after the other, so that grpcurl has timed out before its input is closed.
    errors = [failure(join(iter(done.wait, True), metadata=metadata, timeout=LIMIT)) for metadata in [(), STANDARD]]
    done.set()
    verify("DEADLINE_EXCEEDED", "Timeout", *errors, go)

    assert failure(call("Resources/Watch", key(""), timeout=1)).code().name == "DEADLINE_EXCEEDED"
    printed = go_watch(["-max-time", "3"]).communicate()[0]
    assert "DeadlineExceeded" in printed, printed


def go_watch(flags):
    return grpcurl([*CERTIFICATE, *flags, "-d", json.dumps(key(""))], API + "Resources/Watch")


def events_until(watch, last):
    names = []
    while last not in names:
        event = next(watch)
        if event.HasField("object"):
            names.append(event.object.key.name)
    return names


def read_until(process, text):
    assert any(text in line for line in process.stdout), f"grpcurl ended before {text}"


def transfer_leadership():
    before = next(call("Cluster/Status", {}))
    other = next(member for member in before.members if member.id != before.leader_id)
    next(call("Cluster/TransferLeader", {"member": other.name}))
    assert next(call("Cluster/Status", {})).term > before.term


wrong_requests()
refusals()

# These watches outlast the deadlines' 14 s, and with that the first ping of Go, which waits at least 10 s.
pinging = connect(options=[("grpc.keepalive_time_ms", 200), ("grpc.http2.max_pings_without_data", 0)])
watch = call("Resources/Watch", {**key(""), "fromRevision": apply(key("start"))}, pinging)
go = go_watch(["-keepalive-time", "1"])
deadlines()
revision = apply(key("before"))
until(transfer_leadership)
apply(key("after"))
assert events_until(watch, "after") == ["before", "after"]
read_until(go, '"after"')
assert events_until(call("Resources/Watch", {**key(""), "fromRevision": revision}, connect(1)), "after") == ["after"]

# A stream that has started gets its error in the trailers.
standard = call("Resources/Watch", key(""), metadata=STANDARD)
next(standard)
lab("kill", "n2", "n3")
verify("UNAVAILABLE", "ServiceUnavailable", watch, standard, go)

rows = re.findall(r"^\| `([A-Z_]+)` \| (.*?) \|", Path(MANUAL).read_text(), re.M)
assert tested == {(code, reason) for code, reasons in rows for reason in re.findall(r"\w+", reasons)}
