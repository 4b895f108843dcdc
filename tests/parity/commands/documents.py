"""Reads and changes JSON documents by path."""
import copy
from collections.abc import Iterator
from typing import Any

Json = Any
Document = dict[str, Json]
# A path has steps between slashes. In a list, a step is an index, or "=NAME" for the item with that name.
Path = str


def child(parent: Json, step: str) -> Json:
    """None if there is none."""
    if isinstance(parent, dict):
        return parent.get(step)
    if isinstance(parent, list) and step.startswith("="):
        return next((item for item in parent if isinstance(item, dict) and item.get("name") == step[1:]), None)
    if isinstance(parent, list) and step.isdigit() and int(step) < len(parent):
        return parent[int(step)]
    return None


def find(document: Json, path: Path) -> Json:
    for step in filter(None, path.split("/")):
        document = child(document, step)
    return document


def holds(value: Json, step: str) -> bool:
    """Whether it is the kind of container that the step leads into."""
    return isinstance(value, list if step.startswith("=") or step.isdigit() else dict)


def put(document: Document, path: Path, value: Json) -> None:
    """Creates the maps and named list items on the way, also in place of an odd value that was stored earlier."""
    steps = path.split("/")
    parent: Json = document
    for step, following in zip(steps, steps[1:], strict=False):
        if not holds(child(parent, step), following):
            if step.startswith("="):
                parent.append({"name": step[1:]})
            else:
                parent[step] = [] if following.startswith("=") else {}
        parent = child(parent, step)
    parent[int(steps[-1]) if isinstance(parent, list) else steps[-1]] = copy.deepcopy(value)


def remove(document: Document, path: Path) -> None:
    parent_path, _, key = path.rpartition("/")
    parent = find(document, parent_path)
    if isinstance(parent, dict):
        parent.pop(key, None)


def fields(value: Json, path: Path = "") -> Iterator[Path]:
    """The path of every value in a map, except below a key that has a slash."""
    if isinstance(value, dict):
        for key in sorted(key for key in value if "/" not in key):
            yield path + key
            yield from fields(value[key], f"{path}{key}/")
    elif isinstance(value, list):
        for index, item in enumerate(value):
            yield from fields(item, f"{path}{index}/")


def pointer(path: Path) -> str:
    """The JSON pointer, if each named item is the first of its list."""
    return "".join("/0" if step.startswith("=") else f"/{step}" for step in path.split("/"))
