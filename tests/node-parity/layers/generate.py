"""Layers to compare: seeded random ones, and one image for each deliberate difference.

Headers are written here byte by byte, because the point is to have what libraries do not write.
"""
import posixpath
import random
import struct

FILE, HARD_LINK, SYMLINK, CHAR, BLOCK, DIRECTORY, FIFO = "0123456"
END = bytes(1024)
NAMES = ["a", "b", "c", "d.d", "é x", "n" * 120]
CAPABILITY = struct.pack("<5I", 0x02000001, 1 << 10, 0, 0, 0)
ACL = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in [(1, 7, -1), (2, 5, 9), (4, 5, -1), (16, 5, -1), (32, 0, -1)])
MAGIC = {"ustar": b"ustar\x0000", "gnu": b"ustar  \0", "v7": b""}


def padded(data):
    return data + bytes(-len(data) % 512)


def number(value, width, style):
    if style == "blank" and value == 0:
        return bytes(width)
    if style == "binary" or not 0 <= value < 8 ** (width - 1):
        return (value % 256**width | 0x80 << 8 * (width - 1)).to_bytes(width, "big")
    return (b"%*o " if style == "spaces" else b"%0*o\0") % (width - 1, value)


def header(path, kind, size, link=b"", mode=0o644, uid=0, gid=0, mtime=10**9, device=(0, 0), form="ustar", style="octal", extra=None):
    block = bytearray(512)
    fields = {0: path[:100], 156: kind.encode(), 157: link[:100], 257: MAGIC[form]}
    numbers = [(100, mode, 8), (108, uid, 8), (116, gid, 8), (124, size, 12), (136, mtime, 12), (329, device[0], 8), (337, device[1], 8)]
    fields.update({offset: number(value, width, style) for offset, value, width in numbers})
    for offset, data in {**fields, **(extra or {}), 148: b" " * 8}.items():
        block[offset : offset + len(data)] = data
    block[148:155] = b"%06o\0" % sum(block)
    return bytes(block)


def extension(kind, data):
    return header(b"extension", kind, len(data)) + padded(data)


def pax(records, kind="x"):
    data = b""
    for key, value in records:
        text = b" %s=%s\n" % (key.encode(), value if isinstance(value, bytes) else str(value).encode())
        data += next(b"%d%s" % (length, text) for length in range(len(text), len(text) + 9) if len(str(length)) + len(text) == length)
    return extension(kind, data) if data else b""


def entry(path, kind=FILE, data=b"", link="", size=None, records=(), **fields):
    path, link, records, before = path.encode(), link.encode(), list(records), b""
    for key, flag, value in [("path", "L", path), ("linkpath", "K", link)]:
        if len(value) > 100 and fields.get("form") == "gnu":
            before += extension(flag, value + b"\0")
        elif len(value) > 100:
            records.append((key, value))
    return before + pax(records) + header(path, kind, len(data) if size is None else size, link, **fields) + padded(data)


def sparse(rng):
    """The PAX records and the content of a sparse file."""
    extents, end = [], 0
    for _ in range(rng.randint(1, 80)):
        extents.append((end + rng.choice([0, 1, 4096]), rng.choice([0, 3, 512])))
        end = sum(extents[-1])
    data, size = rng.randbytes(sum(length for _, length in extents)), end + rng.choice([0, 70000])
    numbers = [str(n) for extent in extents for n in extent]
    counted = [("size", size), ("numblocks", len(extents))]
    records, data = rng.choice([
        (counted + list(zip(["offset", "numbytes"] * len(extents), numbers)), data),
        (counted + [("map", ",".join(numbers))], data),
        ([("major", 1), ("minor", 0), ("realsize", size)], padded("\n".join([str(len(extents)), *numbers, ""]).encode()) + data),
    ])
    return [(f"GNU.sparse.{key}", value) for key, value in records], data


class Layer:
    """Remembers what it has written, to avoid most entries that containerd refuses and all deliberate differences."""

    def __init__(self, rng, omits_parents, lists_parents_late):
        self.rng, self.omits_parents, self.lists_parents_late = rng, omits_parents, lists_parents_late
        self.kinds, self.targets, self.listed_directories, self.data = {"/": DIRECTORY}, {}, set(), b""

    def resolve(self, path, links=0):
        parts = path.strip("/").split("/")
        for count in range(1, len(parts) + 1):
            prefix = "/" + "/".join(parts[:count])
            if self.kinds.get(prefix) == SYMLINK:
                target = posixpath.join(posixpath.dirname(prefix), self.targets[prefix], *parts[count:])
                return self.resolve(posixpath.normpath(target), links + 1) if links < 8 else None
            if self.kinds.get(prefix, DIRECTORY) != DIRECTORY:
                return None
        return path

    def path(self, shortest=0):
        return "/".join(self.rng.choices(NAMES, weights=[4, 3, 2, 2, 1, 1], k=self.rng.randint(shortest, 2)))

    def add(self):
        rng = self.rng
        named_parent, name = "/" + self.path(), rng.choice(NAMES)
        if (parent := self.resolve(named_parent)) is None:
            return
        ancestors = ["/" + "/".join(parent.split("/")[1:count]) for count in range(2, parent.count("/") + 2)]
        for ancestor in ancestors:
            if ancestor not in self.kinds and (not self.omits_parents or rng.random() < 0.5):
                self.write(ancestor, ancestor, DIRECTORY)
            self.kinds[ancestor] = DIRECTORY
        named, path = posixpath.join(named_parent, name), posixpath.join(parent, name)
        kind = rng.choice([FILE] * 4 + [DIRECTORY] * 3 + [SYMLINK] * 3 + [HARD_LINK] * 2 + [FIFO, CHAR, "whiteout", "whiteout", "opaque"])
        below = [known for known in self.kinds if (known + "/").startswith(path + "/")]
        if kind == "opaque":
            if not any(known.startswith(parent.rstrip("/") + "/") for known in self.kinds):
                self.data += entry(posixpath.join(named_parent, ".wh..wh..opq"))
        elif kind == "whiteout":
            if not below:
                self.kinds[path] = kind
                self.data += entry(posixpath.join(named_parent, f".wh.{name}"), rng.choice([FILE, FILE, HARD_LINK]), link="none")
        elif kind == DIRECTORY and self.kinds.get(path) == DIRECTORY:
            if self.lists_parents_late or path in self.listed_directories:
                self.write(path, path, kind)
        # containerd sets directories' times last, by name, and fails if they are gone.
        elif self.kinds.get(path) != "whiteout" and not self.listed_directories.intersection(below):
            targets = [known for known, its in self.kinds.items() if its in [FILE, FIFO, SYMLINK] and known not in below]
            if kind != HARD_LINK or targets:
                for known in below:
                    del self.kinds[known]
                self.write(path if kind == DIRECTORY else named, path, kind, targets)

    def write(self, named, path, kind, targets=()):
        rng, records, data, link, size = self.rng, [], b"", "", None
        self.kinds[path] = kind
        fields = {
            "mode": rng.choice([0o644, 0o755, 0o777, 0, 0o4755, 0o1777, 0o100600, 0o750 if self.omits_parents else 0o2775]),
            "uid": rng.choice([0, 0, 1000, 3000000]),
            "gid": rng.choice([0, 0, 50]),
            "mtime": rng.choice([0, -5, rng.randrange(2 * 10**9)]),
            "form": rng.choice(["ustar", "gnu"] if kind == CHAR else list(MAGIC)),
            "style": rng.choice(["octal", "blank", "spaces", "binary"]),
            "device": (1, rng.choice([3, 5, 9])) if kind == CHAR else (0, 0),
        }
        optional = [("uid", 77), ("gid", ""), ("mtime", "1234567890.1234567891"), ("comment", "a\n=b"), ("SCHILY.xattr.trusted.overlay.opaque", "y")]
        if kind == FILE or kind == DIRECTORY and not self.lists_parents_late:
            optional += [("SCHILY.xattr.user.note", rng.choice([b"", b"\0\xff"])), ("SCHILY.xattr.system.posix_acl_access", ACL)]
        if kind == FILE:
            records, data = sparse(rng) if rng.random() < 0.2 else ([], rng.randbytes(rng.choice([0, 1, 512, 1000, 1000, 300000])))
            if rng.random() < 0.1:
                records, size = [*records, ("size", len(data))], rng.choice([0, 9999])
            if rng.random() < 0.1:
                records.append(("SCHILY.xattr.security.capability", CAPABILITY))
                self.kinds[path] = "file with capabilities"
        else:
            size = rng.choice([0, 0, 7, 4096])
        if kind == SYMLINK:
            link = self.targets[path] = rng.choice(["", "", "/", "../", "../../../"]) + self.path(shortest=1)
        elif kind == HARD_LINK:
            link = rng.choice(targets)
            self.kinds[path], self.targets[path] = self.kinds[link], self.targets.get(link)
            link = rng.choice(["", "/", "./", "../"]) + link[1:]
        elif kind == DIRECTORY:
            self.listed_directories.add(path)
            named += rng.choice(["", "/"])
            if not self.omits_parents:
                optional.append(("SCHILY.xattr.system.posix_acl_default", ACL))
        named = rng.choice(["", "", "./", "/", "../", "x/../"]) + named[1:]
        if kind == FILE or kind == DIRECTORY and named.endswith("/"):
            kind = rng.choice([kind, kind, "\0"])
        records += [record for record in optional if rng.random() < 0.1]
        self.data += entry(named, kind, data, link, size, records, **fields)


def random_layers(seed):
    rng, layers = random.Random(seed), []
    omits_parents, lists_parents_late = rng.choice([(False, False), (False, False), (True, False), (True, True)])
    for _ in range(rng.randint(1, 4)):
        layer = Layer(rng, omits_parents, lists_parents_late)
        layer.data = rng.choice([b"", entry("./", DIRECTORY, mode=0o700), pax([("comment", "global")], "g")])
        for _ in range(rng.randint(3, 25)):
            layer.add()
        layers.append(layer.data + rng.choice([END, END, bytes(512), bytes(10240), b""]))
    return layers


BASE = entry("d", DIRECTORY, mode=0o2775, gid=50) + entry("d/old")
CAPABLE = entry("f", records=[("SCHILY.xattr.security.capability", CAPABILITY)])
GNU_SPARSE = entry("f", "S", b"x", form="gnu", extra={386: b"7", 398: b"1", 483: b"20"})
SPECIAL = {
    "a directory replaces a file and a link": [entry("a") + entry("a", DIRECTORY) + entry("b", SYMLINK, link="a") + entry("b", DIRECTORY)],
    "a hard link through a symbolic link": [entry("d/f") + entry("l", SYMLINK, link="/d") + entry("h", HARD_LINK, link="l/f")],
    "a hard link to a lower layer": [BASE, entry("h", HARD_LINK, link="d/old")],
    "a loop of links": [entry("l", SYMLINK, link="l") + entry("l/f")],
    "a file below a file": [entry("f") + entry("f/g")],
    "a whiteout as a device": [BASE, entry("d/old", CHAR)],
    "an entry after one empty block": [entry("f") + bytes(512) + entry("g")],
    "an owner of -1": [entry("f", uid=2**32 - 1, gid=-1, mode=0o4755)],
    "an unknown type": [entry("f", "Z")],
    "a disk device": [entry("disk", BLOCK, device=(240, 0))],
    "a security label": [entry("f", records=[("SCHILY.xattr.security.label", "x")])],
    "a whiteout after its entry": [entry("f") + entry(".wh.f")],
    "a directory after its whiteout": [BASE, entry(".wh.d") + entry("d", DIRECTORY)],
    "a hard link without its file's capabilities": [CAPABLE + entry("h", HARD_LINK, link="f")],
    "an omitted directory in an omitted set-group-ID directory": [BASE, entry("d/new/f")],
    "a directory after its child": [entry("d", DIRECTORY, records=[("SCHILY.xattr.user.old", "x")]), entry("d/f") + entry("d", DIRECTORY)],
    "an old GNU sparse file": [GNU_SPARSE],
    "a contiguous file": [entry("f", "7", b"x")],
}
