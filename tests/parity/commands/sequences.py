"""Generates the steps of one seed. They work on one object, next to another that only a selector can reach."""
import copy
import json
import random
from collections.abc import Callable
from dataclasses import dataclass, replace

from .changes import change, choose, fragment, injected, spoil
from .documents import Document, Json, pointer, put, remove
from .subjects import METADATA, NAME, SUBJECTS, Subject

COMMANDS_PER_SEQUENCE = 12
STDIN = ["-f", "-"]
SELECTORS = ["tier=web", "tier!=web,tier", "tier in (web, cache)", "team", "tier=none", "tier=(", " "]
PRECONDITIONS = [("resourceVersion", "1"), ("uid", "00000000-0000-0000-0000-000000000000")]


@dataclass(frozen=True)
class Command:
    arguments: list[str]
    stdin: Document | None = None
    # What is unusual about the input.
    note: str = ""
    # Changes the stored object in place, and returns a note. The result goes to the editor, or else to stdin.
    from_stored: Callable[[Document], str] | None = None
    # Both sides run it with kubectl, so that the two clients take turns on one object.
    by_kubectl: bool = False


@dataclass(frozen=True)
class OtherWriter:
    """A patch from a controller or a webhook, which goes straight to the REST API."""

    patch_type: str
    body: Json


Step = Command | OtherWriter


class Sequence:
    def __init__(self, seed: int) -> None:
        self.random = random.Random(seed)
        self.subject: Subject = SUBJECTS[seed % len(SUBJECTS)]
        self.target = f"{self.subject.resource}/{NAME}"
        # The user's file, which changes over time.
        self.manifest = copy.deepcopy(self.subject.manifest())

    def steps(self) -> list[Step]:
        first = self.random.choice(["apply"] * 4 + ["apply --server-side", "create", "create --save-config"])
        steps: list[Step] = [self.with_manifest(first.split(), spoil_chance=0.1)]
        verbs = self.verbs()
        for _ in range(COMMANDS_PER_SEQUENCE - 1):
            if self.chance(0.25):
                steps.append(self.other_writer())
            command = self.random.choices(list(verbs), list(verbs.values()))[0]()
            if command.arguments[0] not in ("edit", "diff") and self.chance(0.04):
                command = replace(command, arguments=[*command.arguments, "--dry-run=server"])
            steps.append(replace(command, by_kubectl=self.chance(0.1)))
        if self.chance(0.5):
            steps.append(Command(["delete", "--wait=false", *self.selection(selector_chance=0.7)]))
        return steps

    def verbs(self) -> dict[Callable[[], Command], int]:
        """Each with its weight."""
        return {
            self.apply: 10,
            self.apply_server_side: 3,
            self.patch: 7,
            self.json_patch: 2,
            self.edit: 4,
            self.replace: 1,
            self.label: 3,
            self.diff: 1,
            self.create_copy: 1,
            self.write_back: 2,
            self.patch_status: 3 if self.subject.status else 0,
            self.scale: 4 if self.subject.has_scale else 0,
            self.set: 5 if self.subject.has_pod_template else 0,
        }

    def chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def with_manifest(self, arguments: list[str], spoil_chance: float = 0.3) -> Command:
        for _ in range(self.random.randint(0, 3)):
            change(self.random, self.subject, self.manifest)
        document = copy.deepcopy(self.manifest)
        note = spoil(self.random, document) if self.chance(spoil_chance) else ""
        if note.startswith("misspelt") and self.chance(0.3):
            arguments = [*arguments, self.random.choice(["--validate=warn", "--validate=ignore"])]
        return Command([*arguments, *STDIN], document, note)

    def selection(self, selector_chance: float = 0.2) -> list[str]:
        if self.chance(selector_chance):
            return [self.subject.resource, "-l", self.random.choice(SELECTORS)]
        return [self.target]

    def apply(self) -> Command:
        return self.with_manifest(["apply"])

    def apply_server_side(self) -> Command:
        force = ["--force-conflicts"] if self.chance(0.4) else []
        manager = ["--field-manager=pipeline"] if self.chance(0.2) else []
        return self.with_manifest(["apply", "--server-side", *force, *manager], spoil_chance=0.15)

    def replace(self) -> Command:
        return self.with_manifest(["replace"])

    def diff(self) -> Command:
        return self.with_manifest(["diff"], spoil_chance=0)

    def create_copy(self) -> Command:
        def rename(stored: Document) -> str:
            stored["metadata"]["name"] = "copy"
            remove(stored, "spec/clusterIP")
            remove(stored, "spec/clusterIPs")
            return "as get printed it"

        return Command(["create", *STDIN], from_stored=rename)

    def patch(self) -> Command:
        patch_type = self.random.choice(["strategic", "strategic", "merge"])
        body = fragment(self.random, self.subject, directives=patch_type == "strategic")
        notes = ["a directive"] if "$patch" in json.dumps(body) else []
        if self.chance(0.4):
            notes.append(spoil(self.random, body))
        elif self.chance(0.15):
            key, value = self.random.choice(PRECONDITIONS)
            put(body, f"metadata/{key}", value)
            notes.append(f"another {key}")
        note = ", ".join(notes)
        arguments = [f"--type={patch_type}", "-p", json.dumps(body)]
        if self.chance(0.1):
            return Command(["patch", *arguments, *STDIN], self.subject.manifest(), note)
        return Command(["patch", self.target, *arguments], note=note)

    def json_patch(self) -> Command:
        if self.subject.items and self.chance(0.5):
            path, value = injected(self.random, self.subject)
            path += self.random.choice(["/0", "/-"])
        else:
            path, value = choose(self.random, {**METADATA, **self.subject.values})
        operation = self.random.choice(["add", "add", "add", "replace", "remove", "test"])
        body = [{"op": operation, "path": pointer(path), "value": value}]
        return Command(["patch", self.target, "--type=json", "-p", json.dumps(body)])

    def patch_status(self) -> Command:
        body = fragment(self.random, self.subject) if self.chance(0.3) else {}
        put(body, *choose(self.random, self.subject.status))
        subresource = ["--subresource=status"] if self.chance(0.8) else []
        return Command(["patch", self.target, *subresource, "--type=merge", "-p", json.dumps(body)])

    def edit(self) -> Command:
        return Command(["edit", self.target], from_stored=self.editor(spoil_chance=0.4))

    def write_back(self) -> Command:
        verb = self.random.choice(["apply", "replace"])
        return Command([verb, *STDIN], note="as get printed it", from_stored=self.editor(spoil_chance=0))

    def editor(self, spoil_chance: float) -> Callable[[Document], str]:
        """Makes the same change on each side."""
        seed = self.random.random()

        def edit_stored(stored: Document) -> str:
            generator = random.Random(seed)
            change(generator, self.subject, stored)
            return spoil(generator, stored) if generator.random() < spoil_chance else ""

        return edit_stored

    def label(self) -> Command:
        verb = self.random.choice(["label", "annotate"])
        changes = self.random.choice(["tier=cache", "team=b", "team=", "note=5", "team-", "note-", "team=a tier-"])
        arguments = [*changes.split(), *(["--overwrite"] if self.chance(0.6) else [])]
        if self.chance(0.15):
            return Command([verb, *STDIN, *arguments], self.subject.manifest())
        return Command([verb, *self.selection(), *arguments])

    def scale(self) -> Command:
        replicas = self.random.choice([0, 1, 2, 3, -1])
        if self.chance(0.25):
            body = json.dumps({"spec": {"replicas": replicas}})
            return Command(["patch", self.target, "--subresource=scale", "--type=merge", "-p", body])
        arguments = [f"--replicas={replicas}"]
        if self.chance(0.15):
            return Command(["scale", *STDIN, *arguments], self.subject.manifest())
        if self.chance(0.25):
            return Command(["scale", self.target, f"--current-replicas={self.random.randint(0, 1)}", *arguments])
        return Command(["scale", *self.selection(), *arguments])

    def set(self) -> Command:
        verb, *arguments = self.random.choice([
            "env A=9", "env B=", "env E=5 A-", "env A=9 -c main", "env A=9 --overwrite=false", "env D-",
            "image main=main:3", "image *=all:1", "image migrate=migrate:3", "image absent=a:1",
            "resources --limits=memory=2Gi", "resources -c main --requests=cpu=0.2", "resources --requests=cpu=0",
        ]).split()
        return Command(["set", verb, *self.selection(selector_chance=0.1), *arguments])

    def other_writer(self) -> OtherWriter:
        if self.subject.items and self.chance(0.4):
            path, item = injected(self.random, self.subject)
            position = self.random.choice(["/0", "/-", "/-"])
            return OtherWriter("json", [{"op": "add", "path": pointer(path) + position, "value": item}])
        body = fragment(self.random, self.subject)
        if self.chance(0.5):
            return OtherWriter("merge" if self.subject.status else "strategic", body)
        put(body, "metadata/name", NAME)
        return OtherWriter("apply", {"apiVersion": self.subject.api_version, "kind": self.subject.kind, **body})
