"""Makes seeded changes of every kind to a tree. Each step is one system call, or one write through a mapping.

churn.py describe ROOT      prints the tree, without times
churn.py steps ROOT SEED    reads numbers from standard input, takes that many steps, and answers each with a line
churn.py serve VOLUME       compares the volume's tree with a replay of its steps, reports that in /at-start, and then
                            changes a new tree for ever
"""

import contextlib
import hashlib
import itertools
import mmap
import os
import random
import shutil
import stat
import sys
import time
from collections.abc import Iterator
from pathlib import Path

NAMES = "abcde"
DIRECTORIES = ["", "", "a/", "b/", "a/c/"]
PARENTS = "012345"
MAX_BYTES = 700_000
MAX_MAPPINGS = 3
Steps = Iterator[None]


class Application:
    def __init__(self, root: Path, seed: int) -> None:
        self.root = root
        self.random = random.Random(seed)
        self.mappings: list[mmap.mmap] = []

    def steps(self) -> Steps:
        for parent in PARENTS:
            yield from self.make_directory(self.root / parent)
        contents = [self.write] * 6 + [self.rewrite, self.write_mapped] * 3 + [self.truncate, self.map, self.unmap]
        names = [self.rename, self.link, self.symlink, self.make_directory, self.replace, self.remove, self.chmod]
        while True:
            change = self.random.choice(contents + names)
            # Many names do not exist, or have the wrong type. A replay fails in the same way.
            with contextlib.suppress(OSError, ValueError):
                yield from change(self.name())

    def name(self) -> Path:
        parent = self.root / self.random.choice(PARENTS)
        return parent / (self.random.choice(DIRECTORIES) + self.random.choice(NAMES))

    def write(self, path: Path) -> Steps:
        offset = self.random.choice([0, self.random.randrange(MAX_BYTES)])
        data = self.random.randbytes(self.random.choice([1, 5_000, 300_000]))
        with open(os.open(path, os.O_WRONLY | os.O_CREAT, 0o644), "wb") as file:
            yield
            os.pwrite(file.fileno(), data, offset)
        yield

    def rewrite(self, path: Path) -> Steps:
        """Keeps the size and the modification time. The two writes usually get the same change time."""
        before = path.stat()
        with open(path, "r+b") as file:
            for _ in range(2):
                os.pwrite(file.fileno(), self.random.randbytes(1), self.random.randrange(before.st_size))
                os.utime(file.fileno(), ns=(before.st_atime_ns, before.st_mtime_ns))
                yield

    def truncate(self, path: Path) -> Steps:
        os.truncate(path, self.random.choice([0, self.random.randrange(MAX_BYTES)]))
        yield

    def map(self, path: Path) -> Steps:
        with open(path, "r+b") as file:
            self.mappings.append(mmap.mmap(file.fileno(), 0))
        if len(self.mappings) > MAX_MAPPINGS:
            self.mappings.pop(0).close()
        yield

    def unmap(self, _: Path) -> Steps:
        if self.mappings:
            self.mappings.pop(0).close()
            yield

    def write_mapped(self, _: Path) -> Steps:
        """The first page is usually dirty already, so the write changes none of the file's times."""
        for mapping in self.mappings:
            offset = self.random.choice([0, self.random.randrange(len(mapping))])
            if offset < mapping.size():
                mapping[offset] = self.random.randrange(256)
                yield

    def rename(self, path: Path) -> Steps:
        path.rename(self.name())
        yield

    def link(self, path: Path) -> Steps:
        os.link(path, self.name(), follow_symlinks=False)
        yield

    def symlink(self, path: Path) -> Steps:
        path.symlink_to(self.random.choice(NAMES))
        yield

    def make_directory(self, path: Path) -> Steps:
        path.mkdir()
        yield

    def chmod(self, path: Path) -> Steps:
        path.chmod(0o700 | self.random.randrange(0o100))
        yield

    def remove(self, path: Path) -> Steps:
        if path.is_symlink() or not path.is_dir():
            path.unlink()
        else:
            for child in sorted(path.iterdir()):
                yield from self.remove(child)
            path.rmdir()
        yield

    def replace(self, path: Path) -> Steps:
        """Often changes the type, and often reuses the inode."""
        yield from self.remove(path)
        yield from self.random.choice([self.write, self.make_directory, self.make_directory, self.symlink])(path)


def describe(root: Path) -> str:
    paths = [Path(parent, name) for parent, directories, files in os.walk(root) for name in directories + files]
    first_names: dict[int, Path] = {}
    lines = []
    for path in sorted(paths):
        found = path.lstat()
        name = path.relative_to(root)
        contents = ""
        if stat.S_ISLNK(found.st_mode):
            contents = os.readlink(path)
        elif stat.S_ISREG(found.st_mode):
            contents = hashlib.sha256(path.read_bytes()).hexdigest()
        lines.append(f"{name} {stat.filemode(found.st_mode)} {first_names.setdefault(found.st_ino, name)} {contents}")
    return "\n".join(lines)


def take(steps: Steps, count: int) -> None:
    for _ in itertools.islice(steps, count):
        pass


def compare_with_replay(tree: Path, seed: int, count: int) -> str:
    replay = Path("/replay")
    replay.mkdir()
    steps = Application(replay, seed).steps()
    take(steps, count)
    found = describe(tree)
    # The count is written after its step.
    for _ in range(2):
        if describe(replay) == found:
            return f"same after {count} steps of seed {seed}"
        take(steps, 1)
    return f"different after {count} steps of seed {seed}:\n{found}\nexpected:\n{describe(replay)}"


def serve(volume: Path) -> None:
    tree = volume / "tree"
    progress = volume / "progress"
    seed = 0
    report = "new"
    # A power cut can leave it empty.
    with contextlib.suppress(FileNotFoundError, ValueError):
        seed, count = map(int, progress.read_text().split())
        report = compare_with_replay(tree, seed, count)
    shutil.rmtree(tree, ignore_errors=True)
    tree.mkdir()
    with open(progress, "wb") as file:
        Path("/at-start").write_text(report)
        for count, _ in enumerate(Application(tree, seed + 1).steps(), 1):
            os.pwrite(file.fileno(), f"{seed + 1} {count}\n".encode(), 0)
            time.sleep(0.005)


def main() -> None:
    mode = sys.argv[1]
    root = Path(sys.argv[2])
    if mode == "describe":
        print(describe(root))
    elif mode == "serve":
        serve(root)
    else:
        steps = Application(root, int(sys.argv[3])).steps()
        for line in sys.stdin:
            take(steps, int(line))
            print(flush=True)


if __name__ == "__main__":
    main()
