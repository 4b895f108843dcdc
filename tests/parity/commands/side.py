"""One side of the comparison: a client, a server and a Namespace."""
import json
import os
import subprocess
import tempfile
from dataclasses import dataclass

from server import Server, flatten, owned

from .changes import CHOSEN
from .documents import Document, Json, fields, find, remove
from .sequences import Command, OtherWriter, Step
from .subjects import NAME, Subject

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"
REVISION = "deployment.kubernetes.io/revision"
BYSTANDER = "other"
CONFLICT = "the object has been modified"
ATTEMPTS = 5
TIMEOUT_SECONDS = 300

Facts = dict[str, Json]


@dataclass(frozen=True)
class Outcome:
    # "ok" or "failed", because `trellis` has an exit code for each kind of failure. For `diff`, also "differs".
    exit: str
    note: str = ""
    # For the report: the input, and the messages.
    stdin: str = ""
    stderr: str = ""


class Side:
    def __init__(self, server: Server, client: list[str] | None, namespace: str, subject: Subject) -> None:
        """Without a `client`, all commands are kubectl's."""
        self.server = server.another()
        self.kubectl = ["kubectl", "--kubeconfig", server.kubeconfig]
        self.client = client or self.kubectl
        self.namespace = namespace
        self.subject = subject
        self.collection = subject.collection(namespace)
        self.create("/api/v1/namespaces", {"metadata": {"name": namespace}})
        self.create(self.collection, subject.manifest(BYSTANDER))

    def create(self, collection: str, body: Document) -> None:
        code, reply, _ = self.server.send("POST", collection, body)
        assert code == 201, reply

    def take(self, step: Step) -> Outcome:
        if isinstance(step, OtherWriter):
            return self.write(step)
        for _ in range(ATTEMPTS):
            outcome = self.run(step)
            # One of Trellis' controllers may write the status between a command's read and its write.
            if CONFLICT not in outcome.stderr or "another resourceVersion" in step.note:
                break
        return outcome

    def write(self, step: OtherWriter) -> Outcome:
        force = {"force": "true"} if step.patch_type == "apply" else {}
        path = f"{self.collection}/{NAME}"
        code, reply, _ = self.server.send("PATCH", path, step.body, step.patch_type, fieldManager="operator", **force)
        return Outcome("ok") if code < 300 else Outcome("failed", stderr=reply.get("message", ""))

    def run(self, command: Command) -> Outcome:
        document = command.stdin
        notes = [command.note]
        if command.from_stored:
            code, document, _ = self.server.send("GET", f"{self.collection}/{NAME}")
            if code == 404:
                return Outcome("failed")
            document["metadata"].pop("managedFields", None)
            notes.append(command.from_stored(document))
        if command.arguments[0] in ("apply", "diff"):
            notes += self.circumstances(command, document)
        text = json.dumps(document) if document else ""
        client = self.kubectl if command.by_kubectl else self.client
        with tempfile.NamedTemporaryFile("w") as edited:
            edited.write(text)
            edited.flush()
            ran = subprocess.run(
                [*client, *command.arguments, "-n", self.namespace],
                input=text, capture_output=True, text=True, timeout=TIMEOUT_SECONDS,
                # Without garbage collection, kubectl needs much less CPU time.
                env={**os.environ, "KUBE_EDITOR": f"cp {edited.name}", "GOGC": "off"},
            )
        if "failed to re-apply" in ran.stderr:
            notes.append("not applied again")
        return Outcome(exit_class(command, ran.returncode), ", ".join(filter(None, notes)), text, ran.stderr.strip())

    def circumstances(self, command: Command, manifest: Json) -> list[str]:
        """What the list of differences needs to know about the previous apply."""
        metadata = self.server.get(f"{self.collection}/{NAME}")["metadata"]
        annotation = metadata.get("annotations", {}).get(LAST_APPLIED)
        if "--server-side" in command.arguments:
            return ["taking over"] if annotation else []
        if annotation:
            keys = find(json.loads(annotation), "stringData") or {}
            kept = list(fields(manifest.get("stringData")))
            return [f"dropping stringData.{key}" for key in keys if key not in kept]
        managers = [(entry["manager"], entry["operation"]) for entry in metadata.get("managedFields", [])]
        return ["only applied server-side"] if ("kubectl", "Apply") in managers else []

    def facts(self) -> Facts:
        """Every stored value of the objects, and who owns it."""
        listed = self.server.get(self.collection)["items"]
        facts: Facts = {}
        for stored in listed:
            name = stored["metadata"]["name"]
            if name in (NAME, BYSTANDER, "copy"):
                facts[f"{name} exists"] = True
                facts.update({f"{name} {key}": value for key, value in self.describe(stored).items()})
        return facts

    def describe(self, stored: Document) -> Facts:
        metadata = stored["metadata"]
        facts: Facts = {}
        for entry in metadata.pop("managedFields", []):
            if entry["manager"] != "kube-controller-manager":
                owner = "/".join(entry[key] for key in ["manager", "operation", "subresource"] if key in entry)
                facts.update({f"owner {owner} {path}": True for path in owned(entry["fieldsV1"], "")})
        if annotation := metadata.get("annotations", {}).pop(LAST_APPLIED, ""):
            applied = json.loads(annotation)
            # Only kubectl records these, and only from a manifest that `get` printed.
            for path in CHOSEN:
                remove(applied, path)
            facts.update(flatten(self.comparable(applied), "last applied "))
        facts.update(flatten(self.comparable(stored), ""))
        return facts

    def comparable(self, document: Document) -> Document:
        """Without the Namespace, and what controllers write, because only Trellis runs them here."""
        for path in ["apiVersion", "kind", "metadata/namespace"]:
            remove(document, path)
        if not self.subject.status:
            remove(document, "status")
        annotations = find(document, "metadata/annotations")
        if self.subject.kind == "Deployment" and isinstance(annotations, dict):
            annotations.pop(REVISION, None)
        if self.subject.kind == "Deployment":
            # The revision annotation counts as a change.
            remove(document, "metadata/generation")
        if not annotations:
            remove(document, "metadata/annotations")
        return document


def exit_class(command: Command, code: int) -> str:
    if code == 1 and command.arguments[0] == "diff":
        return "differs"
    # A signal, or a panic of Rust.
    if code < 0 or code == 101:
        return "crashed"
    return "failed" if code else "ok"
