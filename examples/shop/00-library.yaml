# A shop for `trellis-lab chaos explore examples/shop`: web calls orders, orders calls payments, and those two use Redis.
# It passes as it is. `./weaken NAME` prints it with one of eight weaknesses.
apiVersion: v1
kind: Namespace
metadata: {name: shop}
---
apiVersion: v1
kind: ConfigMap
metadata: {name: library, namespace: shop}
data:
  library.py: |
    """Just enough HTTP and Redis. Plain sockets need a fraction of the CPU time of Python's http package."""
    import _thread, functools, itertools, os, signal, socket, time
    import encodings.idna  # Otherwise the first DNS lookup loads it, when the Pod is Ready already.

    WEAKNESS = os.environ["WEAKNESS"]
    idle, serving = [], set()
    resolve = functools.cache(socket.gethostbyname) if WEAKNESS == "cached-address" else socket.gethostbyname

    def send(connection, head, body=""):
        connection.sendall(f"{head}\r\nContent-Length: {len(body)}\r\nConnection: close\r\n\r\n{body}".encode())

    def receive(connection):
        """Returns the words of the first line, the headers and the body."""
        with connection.makefile("rb") as stream:
            head = list(itertools.islice(iter(lambda: stream.readline(8192).decode().strip(), ""), 100))
            if not head:
                raise ConnectionError("the connection was closed")
            headers = dict(line.lower().partition(": ")[::2] for line in head[1:])
            return head[0].split(), headers, stream.read(min(int(headers.get("content-length", 0)), 8192)).decode()

    def call(method, path, key=None):
        """Calls the next service. All attempts share a key, so that it can recognize a repeated write."""
        host = os.environ["UPSTREAM"]
        timeout = None if WEAKNESS == "no-timeout" else float(os.environ["TIMEOUT"])
        head = f"{method} {path} HTTP/1.1\r\nHost: {host}"
        if key and WEAKNESS != "non-idempotent-retry":
            head += f"\r\nIdempotency-Key: {key}"
        for attempt in itertools.count(1):
            try:
                with socket.create_connection((resolve(host), 80), timeout) as connection:
                    send(connection, head)
                    (_, status, *_), _, body = receive(connection)
                if status != "200":
                    raise OSError(f"{host} answered {status}")
                return body
            except OSError:
                if attempt == 2 and WEAKNESS != "unbounded-retries":
                    raise
            time.sleep(min(0.1 * attempt, 1))

    def redis(command):
        """Runs an idempotent command that returns a number, on a pooled connection."""
        try:
            connection, pooled = idle.pop(), True
        except IndexError:
            connection, pooled = socket.create_connection((resolve(os.environ["DATABASE"]), 6379), timeout=2), False
        try:
            connection.sendall(command.encode() + b"\r\n")
            reply = connection.makefile().readline()
            if not reply.startswith(":"):
                raise ConnectionError(f"unexpected reply {reply!r}")
        except OSError as error:
            if WEAKNESS == "no-reconnect":
                idle.append(connection)
                raise
            connection.close()
            if pooled and isinstance(error, ConnectionError):
                return redis(command)
            raise
        idle.append(connection)
        return int(reply[1:])

    def handle(connection, routes):
        try:
            connection.settimeout(5)
            words, headers, _ = receive(connection)
            request = " ".join(words[:2])
            key = headers.get("idempotency-key", "").encode().hex() or os.urandom(16).hex()
            try:
                status, body = ("200 OK", routes[request](key)) if request in routes else ("404 Not Found", "")
            except OSError as error:
                print(f"{request}: {error!r}", flush=True)
                status, body = "503 Service Unavailable", "Try again later"
            send(connection, f"HTTP/1.1 {status}", str(body))
        except (OSError, ValueError):
            pass  # The caller has given up, or does not speak HTTP.
        finally:
            connection.close()
            serving.remove(connection)

    def serve(routes):
        time.sleep(1.5)  # A real service takes a while to start.
        routes["GET /healthz"] = lambda key: "ok"
        listener = socket.create_server(("", 8080))
        if WEAKNESS != "sigterm-ignored":
            signal.signal(signal.SIGTERM, lambda *_: listener.close())
        while True:
            try:
                connection, _ = listener.accept()
            except OSError:
                break
            serving.add(connection)
            _thread.start_new_thread(handle, (connection, routes))
        while serving:
            time.sleep(0.1)
