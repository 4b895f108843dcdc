"""Writes 1, 2, 3, ... to a ring of slots in two volumes, in a different way for each file.

At any one instant the slots hold consecutive numbers. Each start reports in /at-start whether they do.
"""
import itertools
import mmap
import os
import time

PAGE, PAGES = 4096, 64


def opened(path, flags=0):
    descriptor = os.open(path, os.O_RDWR | os.O_CREAT | flags)
    os.ftruncate(descriptor, PAGE * PAGES)
    return descriptor


def mapped(path):
    # Its pages stay dirty, so its times do not change.
    numbers = memoryview(mmap.mmap(opened(path), 0)).cast("Q")
    return lambda page, number: numbers.__setitem__(page * PAGE // 8, number)


def written(path, flags=0):
    descriptor, aligned = opened(path, flags), mmap.mmap(-1, PAGE)

    def write(page, number):
        aligned[:8] = number.to_bytes(8, "little")
        os.pwrite(descriptor, aligned, page * PAGE)

    return write


def read(path, page):
    with open(path, "rb") as file:
        return int.from_bytes(os.pread(file.fileno(), 8, page * PAGE), "little")


writers = {
    "/data/mapped": mapped("/data/mapped"),
    "/wal/mapped": mapped("/wal/mapped"),
    "/data/direct": written("/data/direct", os.O_DIRECT),
    "/wal/buffered": written("/wal/buffered"),
}
slots = [(path, page) for page in range(PAGES) for path in writers]
found = sorted(read(*slot) for slot in slots)
last = found[-1]
expected = [max(number, 0) for number in range(last + 1 - len(slots), last + 1)]
with open("/at-start", "w") as report:
    print(last if found == expected else f"torn: {found}", file=report)
for number in itertools.count(last + 1):
    path, page = slots[number % len(slots)]
    writers[path](page, number)
    time.sleep(0.002)
