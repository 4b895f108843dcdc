"""The requests. Each function runs once against each server."""
import copy
import functools
import json
import zlib

import mutations
from objects import LABELS, OBJECTS, SELECTOR, WIDGET, definition, manifest, pod_spec
from server import NAMESPACE, run, wait_for


def named(base, name, **metadata):
    """A copy with a name. The name of a definition or an APIService follows from its group."""
    result = copy.deepcopy(base)
    if base["kind"] == "CustomResourceDefinition" and base["spec"]:
        result["spec"]["group"] = f"{name}.example"
        name = f"widgets.{name}.example"
    elif base["kind"] == "APIService" and base["spec"]:
        result["spec"]["group"] = f"{name}.aggregated.example"
        name = f"v1.{name}.aggregated.example"
    elif base["kind"] == "IPAddress" and name.isalpha():
        name = f"198.51.100.{zlib.crc32(name.encode()) % 256}"
    result["metadata"] = {"name": name, **metadata}
    return result


def label(value):
    return lambda current: current["metadata"].setdefault("labels", {}).update(put=value)


def prepare(server):
    wait_for("the default Namespace", lambda: server.send("GET", "/api/v1/namespaces/default")[0] == 200)
    server.send("POST", "/api/v1/namespaces", {"metadata": {"name": NAMESPACE}})
    server.send("POST", f"/api/v1/namespaces/{NAMESPACE}/serviceaccounts", {"metadata": {"name": "default"}})
    crd = definition("parity.example")
    collection, _ = wait_for("CustomResourceDefinitions", lambda: server.resource(crd))
    server.send("POST", collection, crd)
    wait_for("the custom resource", lambda: server.resource(WIDGET))


def ordinary_writes(base, server):
    collection, _ = server.resource(base)
    new = named(base, "written", labels={"a": "1"})
    path = f"{collection}/{new['metadata']['name']}"
    missing = named(base, "missing")
    missing_path = f"{collection}/{missing['metadata']['name']}"

    for level in ["Strict", "Warn", "Ignore", "Bogus"]:
        server.step(f"unknown field, {level}", "POST", collection, {**new, "bogus": 1}, fieldValidation=level, dryRun="All")
    twice = json.dumps(new).replace('"a": "1"', '"a": "0", "a": "1"')
    server.step("duplicate field", "POST", collection, twice, fieldValidation="Strict", dryRun="All")
    server.step("wrong type", "POST", collection, named(base, "wrong", labels=1))
    # With a slash in a Service's name, kube-apiserver tries every address of the Service CIDR.
    server.step("invalid name", "POST", collection, named(base, "A_b" if base["kind"] == "Service" else "a/b"))
    server.step("invalid label", "POST", collection, named(base, "invalid", labels={"a b": ""}))
    created = server.step("create", "POST", collection, new)
    server.step("create again", "POST", collection, new)
    server.step("get a missing object", "GET", missing_path)

    for patch in ["merge", "strategic"]:
        change = {"metadata": {"labels": {"a": None, patch: "1"}}}
        server.step(f"{patch} patch", "PATCH", path, change, patch, fieldManager=patch)
        server.step(f"{patch} patch, unknown field", "PATCH", path, {"bogus": 1}, patch, fieldValidation="Strict")
        server.step(f"{patch} patch, wrong type", "PATCH", path, {"metadata": {"labels": 1}}, patch)
    server.step("JSON patch", "PATCH", path, [{"op": "add", "path": "/metadata/labels/json", "value": "1"}], "json")
    server.step("JSON patch, failed test", "PATCH", path, [{"op": "test", "path": "/kind", "value": ""}], "json")
    server.step("patch a missing object", "PATCH", missing_path, {}, "merge")
    server.step("patch an old version", "PATCH", path, {"metadata": created.get("metadata")}, "merge")
    server.update("update", path, label("1"), fieldManager="put")
    server.update("update without a version", path, lambda current: current["metadata"].pop("resourceVersion"))
    server.step("update an old version", "PUT", path, created)
    server.step("update a missing object", "PUT", missing_path, missing, dryRun="All")
    server.step("delete a missing object", "DELETE", missing_path)
    code, deleted, _ = server.send("DELETE", path)
    server.record("delete", code, {"answer": deleted.get("kind")})


def version_zero(base, server):
    """Most kinds take the resourceVersion "0" as none."""
    collection, subresources = server.resource(base)
    new = named(base, "zero", resourceVersion="0")
    path = f"{collection}/{new['metadata']['name']}"

    def step(name, *request, **query):
        server.record(name, server.send(*request, **query)[0], {})

    step("create", "POST", collection, new)
    for part in ["", *(f"/{name}" for name in ["status", "scale"] if name in subresources)]:
        # Again if one of Trellis' controllers wrote in between: it may have set an immutable field.
        for _ in range(20):
            current = server.get(path + part)
            version, current["metadata"]["resourceVersion"] = current["metadata"]["resourceVersion"], "0"
            code = server.send("PUT", path + part, current, dryRun="All")[0]
            if server.get(path + part)["metadata"]["resourceVersion"] == version:
                break
        server.record(f"update {part}", code, {})
        step(f"patch {part}", "PATCH", path + part, {"metadata": {"resourceVersion": "0"}}, "merge")
    step("JSON patch", "PATCH", path, [{"op": "replace", "path": "/metadata/resourceVersion", "value": "0"}], "json")
    step("apply", "PATCH", path, new, "apply", fieldManager="a", force="true")
    step("delete", "DELETE", path, {"preconditions": {"resourceVersion": "0"}})
    server.send("DELETE", path)


def server_side_apply(base, server):
    collection, subresources = server.resource(base)
    config = named(base, "applied", labels={"a": "1", "b": "1"}, annotations={"a": "1"})
    path = f"{collection}/{config['metadata']['name']}"
    identity = manifest(base["apiVersion"], base["kind"], metadata={"name": config["metadata"]["name"]})

    def apply(name, body, manager, subresource="", **query):
        return server.step(name, "PATCH", path + subresource, body, "apply", fieldManager=manager, **query)

    apply("apply without a manager", config, "")
    apply("apply an unknown field", {**config, "bogus": 1}, "a")
    apply("apply", config, "a")
    apply("apply again", config, "a")
    other = {**identity, "metadata": {**identity["metadata"], "labels": {"a": "2", "b": "1"}}}
    apply("conflict", other, "b")
    apply("force", other, "b", force="true")
    apply("release", named(base, "applied"), "a")
    if "status" in subresources:
        apply("apply the status", {**identity, "status": status_of(base["kind"])}, "c", "/status")
    if "scale" in subresources:
        scale = manifest("autoscaling/v1", "Scale", metadata=identity["metadata"], spec={"replicas": 3})
        server.step("get the scale", "GET", f"{path}/scale")
        server.step("patch the scale", "PATCH", f"{path}/scale", {"spec": {"replicas": 2}}, "merge")
        server.step("negative scale", "PATCH", f"{path}/scale", {"spec": {"replicas": -1}}, "merge")
        apply("apply the scale, conflict", scale, "d", "/scale")
        apply("apply the scale", scale, "d", "/scale", force="true")
        server.step("after applying the scale", "GET", path)
        server.update("update the scale", f"{path}/scale", lambda current: current.update(spec={"replicas": 4}))
        server.step("after updating the scale", "GET", path)
    server.send("DELETE", path)


def random_changes(base, server):
    """Each change is a dry run, as a new object and as a patch. The code and the changed field are compared."""
    collection, _ = server.resource(base)
    stored = named(base, "stored")
    stored_path = f"{collection}/{stored['metadata']['name']}"
    server.send("POST", collection, stored)
    for number, (path, value, changed) in enumerate(mutations.changes(server, base)):
        pointer = "".join(f"/{step}" for step in path)
        patch = ["json", "merge", "strategic"][number % 3]
        body = [{"op": "add", "path": pointer, "value": value}] if patch == "json" else {path[0]: changed[path[0]]}
        if patch != "json" and base["kind"] in ("APIService", "CustomResourceDefinition"):
            body = {"spec": named(changed, "stored")["spec"]} if changed["spec"] else body
        replies = {
            "create": server.send("POST", collection, named(changed, "random"), dryRun="All"),
            "patch": server.send("PATCH", stored_path, body, patch, dryRun="All"),
        }
        for verb, (code, reply, _) in replies.items():
            found = mutations.value_at(reply, path) if code < 300 else {}
            server.record(f"{number} {verb} {pointer}={json.dumps(value)}", code, {path[-1]: found["value"]} if found else {})
    server.send("DELETE", stored_path)


def zero_values(base, server):
    collection, _ = server.resource(base)
    for path, value, changed in mutations.zeros(server, base):
        code, reply, _ = server.send("POST", collection, named(changed, "zero-value"), dryRun="All")
        found = mutations.value_at(reply, path) if code < 300 else {}
        pointer = "".join(f"/{step}" for step in path)
        server.record(f"{pointer}={json.dumps(value)}", code, {path[-1]: found["value"]} if found else {})


def respelling(server):
    """A manifest that is not canonical, applied before and after another manager has written the object back."""
    amounts = {"cpu": 0.5, "memory": "1024Mi", "ephemeral-storage": "0.1Gi", "parity.example/a": 1000}
    main = {
        **containers("main")[0],
        "tty": False,
        "env": [{"name": "A", "value": ""}, {"name": "B", "valueFrom": {"resourceFieldRef": {"resource": "limits.cpu"}}}],
        "resources": {"limits": amounts, "requests": {"cpu": "0.0001", "memory": "12e5"}},
    }
    claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1.5Gi"}}}
    volumes = [
        {"name": "a", "emptyDir": {"medium": "", "sizeLimit": "2048Ki"}},
        {"name": "b", "ephemeral": {"volumeClaimTemplate": {"spec": claim}}},
    ]
    config = deployment("respelled", {"containers": [main], "volumes": volumes, "hostPID": False}, paused=True)
    collection, _ = server.resource(config)
    path = f"{collection}/respelled"
    server.step("create", "POST", collection, config, dryRun="All")
    server.step("apply", "PATCH", path, config, "apply", fieldManager="a")
    server.update("update", path, label("1"), fieldManager="b")
    server.step("patch", "PATCH", path, config, "strategic", fieldManager="c")
    server.step("apply again", "PATCH", path, config, "apply", fieldManager="a")


def status_of(kind):
    condition = {"type": "Parity", "status": "True", "reason": "R", "lastTransitionTime": "2020-01-01T00:00:00Z"}
    return {
        "CronJob": {"lastSuccessfulTime": "2020-01-01T00:00:00Z"},
        "Ingress": {"loadBalancer": {"ingress": [{"ip": "10.0.0.1"}]}},
        "Job": {"ready": 0},
        "PersistentVolume": {"reason": "R"},
        "ResourceClaim": {"allocation": {}},
        "VolumeAttachment": {"attached": True},
        "ResourceQuota": {"used": {"pods": "0"}},
        "Widget": {"phase": "Ready"},
    }.get(kind, {"conditions": [{**condition, "message": "m"}]})


def template_of(spec):
    return {"spec": {"template": {"spec": spec}}}


def containers(*names):
    return [{"name": name, "image": f"registry.invalid/{name}:1"} for name in names]


def deployment(name, spec, **more):
    template = {"metadata": {"labels": LABELS}, "spec": spec}
    return manifest("apps/v1", "Deployment", metadata={"name": name}, spec={"selector": SELECTOR, "template": template, **more})


def patches(server):
    """Each patch is a dry run on the same Deployment."""
    base = deployment("patched", pod_spec(initContainers=containers("a", "b", "c")), paused=True)
    base["metadata"]["finalizers"] = ["parity.example/a", "parity.example/b"]
    collection, _ = server.resource(base)
    server.send("POST", collection, base)
    order = "$setElementOrder/initContainers"
    main = "/spec/template/spec/containers"
    cases = {
        "strategic": {
            "add an item": template_of({"initContainers": containers("d")}),
            "reorder items": template_of({"initContainers": containers("c", "d", "a")}),
            "delete an item": template_of({"initContainers": [{"name": "b", "$patch": "delete"}]}),
            "replace a list": template_of({"initContainers": [*containers("d"), {"$patch": "replace"}]}),
            "set the order": template_of({order: [{"name": "c"}, {"name": "a"}]}),
            "add in order": template_of({order: [{"name": n} for n in "adb"], "initContainers": containers("d")}),
            "item without its key": template_of({"initContainers": [{"image": "i"}]}),
            "list without a key": template_of({"tolerations": [{"key": "other", "operator": "Exists"}]}),
            "nested list": template_of({"containers": [{"name": "main", "env": [{"name": "A", "value": None}]}]}),
            "port by number": template_of({"containers": [{"name": "main", "ports": [{"containerPort": 54, "name": "p"}]}]}),
            "replace a map": template_of({"nodeSelector": {"$patch": "replace", "a": "1"}}),
            "delete a map": template_of({"nodeSelector": {"$patch": "delete"}}),
            "unknown directive": template_of({"nodeSelector": {"$patch": "bogus"}}),
            "retain keys": {"spec": {"strategy": {"$retainKeys": ["type"], "type": "Recreate"}}},
            "retain keys of an item": template_of(
                {"volumes": [{"$retainKeys": ["name", "emptyDir"], "name": "config", "emptyDir": {}}]}),
            "add to a set": {"metadata": {"finalizers": ["parity.example/c", "parity.example/a"]}},
            "delete from a set": {"metadata": {"$deleteFromPrimitiveList/finalizers": ["parity.example/a"]}},
            "quantities": template_of(
                {"containers": [{"name": "main", "resources": {"limits": {"cpu": 0.5, "memory": "1024Mi"}}}]}),
            "not an object": [],
        },
        "merge": {
            "replace a list": template_of({"initContainers": containers("d")}),
            "rename": {"metadata": {"name": "other"}},
            "immutable field": {"spec": {"selector": {"matchLabels": {"b": "1"}}, "template": {"metadata": {"labels": {"b": "1"}}}}},
            "remove the owners": {"metadata": {"managedFields": [{}]}},
            "empty owners": {"metadata": {"managedFields": []}},
            "not JSON": "{",
        },
        "json": {
            "append": [{"op": "add", "path": f"{main}/0/args/-", "value": "c"}],
            "move": [{"op": "move", "from": f"{main}/1", "path": f"{main}/0"}],
            "replace a missing field": [{"op": "replace", "path": "/spec/minReadySeconds", "value": 1}],
            "remove a missing field": [{"op": "remove", "path": "/spec/minReadySeconds"}],
            "test a missing field": [{"op": "test", "path": "/spec/minReadySeconds", "value": None}],
            "add to an empty struct": [{"op": "add", "path": f"{main}/1/resources/limits", "value": {"cpu": "1"}}],
            "unknown operation": [{"op": "bogus", "path": "/spec"}],
            "not a list": {},
        },
        "text/plain": {"unknown type": {}},
    }
    for patch, of_type in cases.items():
        for name, body in of_type.items():
            server.step(f"{patch}: {name}", "PATCH", f"{collection}/patched", body, patch, dryRun="All", fieldManager="p")
    server.step("force", "PATCH", f"{collection}/patched", {}, "merge", force="true")
    server.step("long manager", "PATCH", f"{collection}/patched", {}, "merge", fieldManager="m" * 129)


def shared_objects(server):
    """Several managers on one object."""

    def apply(name, manager, config, subresource="", **query):
        path = f"{server.resource(config)[0]}/shared{subresource}"
        server.step(name, "PATCH", path, config, "apply", fieldManager=manager, **query)

    def shared(spec, **more):
        return deployment("shared", spec, paused=True, **more)

    apply("first", "a", shared(pod_spec(), replicas=2))
    apply("second adds an item", "b", shared({"containers": containers("extra")}))
    apply("atomic list conflicts", "b", shared({"containers": [{"name": "main", "args": ["c"]}], "nodeSelector": {"a": "1"}}))
    apply("reorder", "a", shared(pod_spec(containers=containers("new", "side", "main")), replicas=2))
    apply("drop most fields", "a", shared({"containers": containers("main")}))
    apply("duplicate keys", "a", shared({"containers": containers("main", "main")}))
    apply("item without its key", "a", shared({"containers": [{"image": "i"}]}))
    apply("other uid", "a", {**shared({}), "metadata": {"name": "shared", "uid": "other"}})
    apply("old version", "a", {**shared({}), "metadata": {"name": "shared", "resourceVersion": "1"}})
    apply("managedFields", "a", {**shared({}), "metadata": {"name": "shared", "managedFields": [{"manager": "m"}]}})
    apply("second drops everything", "b", manifest("apps/v1", "Deployment", metadata={"name": "shared"}))

    widget = named(WIDGET, "shared")
    apply("custom: first", "a", widget)
    more = {"ports": [{"name": "b"}], "tags": ["b"], "settings": {"b": "1"}, "free": {"c": {"d": 1}}}
    apply("custom: second", "b", {**widget, "spec": more})
    apply("custom: conflicts", "b", {**widget, "spec": {"args": ["b"], "selector": {"b": "1"}}})
    apply("custom: first drops everything", "a", {**widget, "spec": {}})

    pod = named(manifest("v1", "Pod"), "shared")
    main = {**containers("main")[0], "resources": {"requests": {"cpu": "100m"}}}
    apply("Pod", "a", {**pod, "spec": {"containers": [main], "automountServiceAccountToken": False}})
    apply("ephemeral container", "b", {**pod, "spec": {"ephemeralContainers": containers("debug")}}, "/ephemeralcontainers")
    resized = {"containers": [{"name": "main", "resources": {"requests": {"cpu": "200m"}}}]}
    apply("resize, conflict", "c", {**pod, "spec": resized}, "/resize")
    apply("resize", "c", {**pod, "spec": resized}, "/resize", force="true")

    path = f"/api/v1/namespaces/{NAMESPACE}/configmaps/shared"
    yaml = "apiVersion: v1\nkind: ConfigMap\nmetadata: {name: shared}\ndata:\n  a: &a x\n  b: *a\nimmutable: no\n"
    server.step("YAML", "PATCH", path, yaml, "apply", fieldManager="a")
    server.step("remove the owners", "PATCH", path, {"metadata": {"managedFields": [{}]}}, "merge")
    server.step("update without owners", "PATCH", path, {"data": {"c": "1"}}, "merge")
    apply("first apply", "a", named(manifest("v1", "ConfigMap", data={"c": "2"}), "shared"))


def taking_turns(server):
    """Client-side and server-side apply in turn. `trellis apply` is compared with kubectl's client-side apply."""
    tools = {
        "native": lambda config: run([*server.apply_command, "-n", NAMESPACE, "-f", "-"], config),
        "client": lambda config: server.kubectl("apply", "-n", NAMESPACE, "-f", "-", manifest=config),
        "server": lambda config: server.kubectl("apply", "--server-side", "-n", NAMESPACE, "-f", "-", manifest=config),
    }
    for turn, tool in enumerate(["native", "client", "native", "server", "native", "server", "client", "server"]):
        # Each turn changes a value, and replaces a list item and a label.
        main = {"name": "main", "image": f"registry.invalid/main:{turn}", "env": [{"name": f"TURN{turn}", "value": "1"}]}
        config = deployment("turns", {"containers": [main]}, paused=True)
        config["metadata"]["labels"] = {f"turn{turn}": "1"}
        code = tools[tool](config).returncode
        live = server.get(f"/apis/apps/v1/namespaces/{NAMESPACE}/deployments/turns")
        server.record(f"{turn} {tool}", code, {"spec": live.get("spec"), "labels": live["metadata"].get("labels")})


def openapi(server):
    """The merge rules of the types that a Pod template, a Service and their metadata use."""
    for group_version in ["api/v1", "apis/apps/v1", "apis/batch/v1"]:
        schemas = server.get(f"/openapi/v3/{group_version}")["components"]["schemas"]
        rules = {}
        for name, schema in schemas.items():
            for field, details in schema.get("properties", {}).items():
                keys = ["patch-merge-key", "patch-strategy", "list-map-keys"]
                rules.update({f"{name}.{field} {key}": details[k] for key in keys if (k := f"x-kubernetes-{key}") in details})
        server.record(group_version, 200, rules)
    # kubectl validates the items of a List against the v2 document, which it reads as protobuf.
    for name, more in [("valid", {}), ("unknown field", {"bogus": 1})]:
        items = [{**named(base, "listed"), **more} for base in OBJECTS]
        checked = server.kubectl("create", "--dry-run=client", "-f", "-", manifest=manifest("v1", "List", items=items))
        server.record(f"kubectl validates a List, {name}", checked.returncode, {"unknown": checked.stderr.count("bogus")})
    for path in ["pod.spec.containers.resources", "widgets.spec"]:
        explained = server.kubectl("explain", path, "--output", "plaintext-openapiv2")
        fields = [line.strip() for line in explained.stdout.splitlines() if "\t<" in line]
        server.record(f"kubectl explain {path} with v2", explained.returncode, {"fields": fields})
    for path in ["deployment.spec.template.spec.containers.ports", "widgets.spec.ports"]:
        explained = server.kubectl("explain", path, "--recursive")
        fields = [line.strip() for line in explained.stdout.splitlines() if "\t<" in line]
        server.record(f"kubectl explain {path}", explained.returncode, {"fields": fields})


SCENARIOS = {
    f"{base['apiVersion']} {base['kind']} {scenario.__name__}": functools.partial(scenario, base)
    for base in OBJECTS
    for scenario in [ordinary_writes, version_zero, server_side_apply, random_changes, zero_values]
} | {scenario.__name__: scenario for scenario in [patches, respelling, shared_objects, taking_turns, openapi]}
