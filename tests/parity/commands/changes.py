"""Random changes to a document: valid ones, and the mistakes that people and templates make."""
import json
import random

from .documents import Document, Json, Path, fields, find, put, remove
from .subjects import METADATA, Subject

ODD_VALUES: list[Json] = [None, None, None, 1234, 1234, "", "", "5", True, {}, []]
# These decide which object a command is about.
IDENTITY = {"apiVersion", "kind", "metadata", "metadata/name", "metadata/namespace"}
# A server chooses these, so they differ between the two sides.
CHOSEN = ("status", "metadata/uid", "metadata/resourceVersion", "metadata/generation", "metadata/creationTimestamp")


def identity(item: Document) -> tuple[str, Json]:
    return next(iter(item.items()))


def choose(generator: random.Random, choices: dict[Path, list[Json]]) -> tuple[Path, Json]:
    path = generator.choice(sorted(choices))
    return path, generator.choice(choices[path])


def change(generator: random.Random, subject: Subject, document: Document) -> None:
    """Sets or removes a field, or changes a list."""
    if subject.items and generator.random() < 0.5:
        change_list(generator, subject, document)
        return
    path, value = choose(generator, METADATA if generator.random() < 0.2 else subject.values)
    if find(document, path) is not None and generator.random() < 0.5:
        remove(document, path)
    else:
        put(document, path, value)


def change_list(generator: random.Random, subject: Subject, document: Document) -> None:
    path, item = choose(generator, subject.items)
    key, name = identity(item)
    before = find(document, path) or []
    items = [other for other in before if other.get(key) != name]
    if len(items) == len(before) or generator.random() < 0.6:
        items.insert(generator.randint(0, len(items)), item)
    if generator.random() < 0.3:
        generator.shuffle(items)
    put(document, path, items)


def injected(generator: random.Random, subject: Subject) -> tuple[Path, Document]:
    """A list, and an item that no manifest has. Kubernetes does not define the merge of two items with one key."""
    path, template = choose(generator, subject.items)
    number = generator.randrange(1000, 60000)
    unique = {"name": f"injected-{number}", "port": number, "containerPort": number}
    return path, {key: unique.get(key, value) for key, value in template.items()}


def fragment(generator: random.Random, subject: Subject, directives: bool = False) -> Document:
    """A partial object, as a patch has it."""
    patch: Document = {}
    if subject.items and generator.random() < 0.5:
        path, item = choose(generator, subject.items)
        key, name = identity(item)
        other = generator.choice(subject.items[path])
        items = [item] if other.get(key) == name else [item, other]
        if directives and generator.random() < 0.25:
            items = generator.choice([[{key: name, "$patch": "delete"}], [item, {"$patch": "replace"}]])
        put(patch, path, items)
    else:
        put(patch, *choose(generator, METADATA if generator.random() < 0.2 else subject.values))
    return patch


def spoil(generator: random.Random, document: Document) -> str:
    """Misspells a field or gives it an odd value, and says what it did."""
    paths = [path for path in fields(document) if path not in IDENTITY and not path.startswith(CHOSEN)]
    if not paths:
        return "unchanged"
    # The longer of two, because most mistakes are in the leaves.
    path = max(generator.choices(paths, k=2), key=lambda path: path.count("/"))
    if generator.random() < 0.25:
        put(document, path + "x", find(document, path))
        remove(document, path)
        return f"misspelt /{path}"
    value = generator.choice(ODD_VALUES)
    put(document, path, value)
    return f"{json.dumps(value)} at /{path}"
