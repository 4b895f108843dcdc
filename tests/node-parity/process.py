"""Runs a client program and captures its output byte for byte, through pipes or a terminal."""
import contextlib
import fcntl
import os
import pty
import re
import signal
import struct
import subprocess
import termios
import threading
import tty


def text(data):
    """Each byte becomes one character, so that nothing is lost."""
    return data.decode("latin-1")


def capture(command, timeout, env=None, stdin="", after=None, terminal=False):
    """Sends `stdin` once the output matches `after`. Raises TimeoutError if the program does not end."""
    if terminal:
        ours, theirs = pty.openpty()
        # Raw from the start, so that only the container's terminal echoes and translates.
        tty.setraw(theirs)
        fcntl.ioctl(theirs, termios.TIOCSWINSZ, struct.pack("4H", 30, 100, 0, 0))
        child_input, child_output, writer, reader = theirs, os.dup(theirs), os.dup(ours), ours
    else:
        (child_input, writer), (reader, child_output) = os.pipe(), os.pipe()
    process = subprocess.Popen(command, stdin=child_input, stdout=child_output, stderr=subprocess.PIPE, env=env, start_new_session=True)
    os.close(child_input)
    os.close(child_output)
    stdout, prompted = bytearray(), threading.Event()

    def read():
        # A terminal reports its end as an error.
        with contextlib.suppress(OSError), open(reader, "rb", buffering=0) as source:
            while chunk := source.read(65536):
                stdout.extend(chunk)
                if after and not prompted.is_set() and re.search(after, text(stdout)):
                    prompted.set()
        prompted.set()

    def write():
        if after:
            prompted.wait()
        with contextlib.suppress(OSError), open(writer, "wb") as sink:
            sink.write(stdin.encode())

    threads = [threading.Thread(target=target, daemon=True) for target in [read, write]]
    for thread in threads:
        thread.start()
    try:
        _, stderr = process.communicate(timeout=timeout)
    except subprocess.TimeoutExpired:
        raise TimeoutError(f"no end after the output {text(stdout[-200:])!r}") from None
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()
    for thread in threads:
        thread.join(timeout)
    return {"exit": process.returncode, "stdout": text(stdout), "stderr": text(stderr)}
