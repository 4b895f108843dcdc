"""Seeded random changes to a manifest, each of one field that kube-apiserver's schema of the kind declares."""
import copy
import functools
import os
import random

SEED = os.environ.get("SEED") or "1"
CHANGES_PER_KIND = 16
SAMPLES = {
    "string": ["", "a", "Not valid!", "a.example/b"],
    "integer": [0, -1, 1, 70000],
    "number": [0.1, 2.0],
    "boolean": [False, True],
}
# Both servers get the same changes, so the schemas are those of the first.
DOCUMENTS = {}


def schemas_of(server, api_version):
    if api_version not in DOCUMENTS:
        prefix = "apis" if "/" in api_version else "api"
        DOCUMENTS[api_version] = server.get(f"/openapi/v3/{prefix}/{api_version}").get("components", {}).get("schemas", {})
    return DOCUMENTS[api_version]


def resolve(schema, schemas):
    reference = schema.get("allOf", [schema])[0].get("$ref")
    return schemas[reference.rsplit("/", 1)[1]] if reference else schema


def fields(value, schema, schemas, path=()):
    """Yields the path and schema of every declared field of each struct in the value, whether it is set or not."""
    schema = resolve(schema, schemas)
    if isinstance(value, list):
        for index, item in enumerate(value):
            yield from fields(item, schema.get("items", {}), schemas, (*path, index))
    elif isinstance(value, dict):
        for name, field in sorted(schema.get("properties", {}).items()):
            if name != "metadata" and (path or name not in ("apiVersion", "kind", "status")):
                yield (*path, name), field
                yield from fields(value.get(name), field, schemas, (*path, name))


def sample(rng, schema, schemas):
    schema = resolve(schema, schemas)
    if schema.get("type") == "array":
        return rng.choice([[], [sample(rng, schema["items"], schemas)]])
    if isinstance(schema.get("additionalProperties"), dict):
        return rng.choice([{}, {"a": sample(rng, schema["additionalProperties"], schemas)}])
    if "oneOf" in schema:
        return rng.choice([1, "1", "Not valid!"])
    return rng.choice(schema.get("enum", []) + SAMPLES.get(schema.get("type"), [{}]))


def changes(server, base):
    """Yields (path, value, the changed manifest)."""
    schemas = schemas_of(server, base["apiVersion"])
    root = next(schema for name, schema in schemas.items() if name.endswith(f".{base['kind']}"))
    rng = random.Random(f"{SEED} {base['apiVersion']} {base['kind']}")
    candidates = list(fields(base, root, schemas))
    for _ in range(CHANGES_PER_KIND if candidates else 0):
        path, schema = rng.choice(candidates)
        value = None if rng.random() < 0.1 else sample(rng, schema, schemas)
        yield path, value, with_value(base, path, value)


def zeros(server, base):
    """Like changes, with the zero value of each scalar field."""
    schemas = schemas_of(server, base["apiVersion"])
    root = next(schema for name, schema in schemas.items() if name.endswith(f".{base['kind']}"))
    for path, schema in fields(base, root, schemas):
        value = {"string": "", "integer": 0, "boolean": False}.get(schema.get("type"))
        # The Pod stands for all templates.
        if value is not None and "template" not in path:
            yield path, value, with_value(base, path, value)


def with_value(base, path, value):
    changed = copy.deepcopy(base)
    functools.reduce(lambda parent, step: parent[step], path[:-1], changed)[path[-1]] = value
    return changed


def value_at(value, path):
    try:
        return {"value": functools.reduce(lambda parent, step: parent[step], path, value)}
    except (KeyError, IndexError, TypeError):
        return {}
