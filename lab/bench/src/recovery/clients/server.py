"""An HTTP and gRPC server that answers with its Pod's address.

On SIGTERM it stops listening at once, ends its streams, and closes each HTTP connection after one more response.
"""

import os
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler
from socketserver import ThreadingTCPServer

import grpc

ADDRESS = os.environ["POD_IP"].encode()
WORK_SECONDS = 0.02
GRACE_SECONDS = 5
stopping = threading.Event()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    disable_nagle_algorithm = True
    timeout = GRACE_SECONDS

    def do_GET(self):
        time.sleep(WORK_SECONDS)
        self.send_response_only(200)
        self.send_header("Content-Length", len(ADDRESS))
        if stopping.is_set():
            self.send_header("Connection", "close")
        self.end_headers()
        self.wfile.write(ADDRESS)


def watch(_request, _context):
    yield ADDRESS
    while not stopping.wait(WORK_SECONDS):
        yield ADDRESS


signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
service = grpc.method_handlers_generic_handler("Bench", {"Watch": grpc.unary_stream_rpc_method_handler(watch)})
streams = grpc.server(ThreadPoolExecutor(8), [service])
streams.add_insecure_port("0.0.0.0:9090")
streams.start()
web = ThreadingTCPServer(("", 8080), Handler)
threading.Thread(target=web.serve_forever, args=[WORK_SECONDS]).start()

signal.sigwait([signal.SIGTERM])
stopped = streams.stop(GRACE_SECONDS)
web.shutdown()
stopping.set()
web.server_close()
stopped.wait()
