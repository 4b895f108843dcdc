"""clients.py SERVICE_IP POD_IP CLIENT...: runs the clients until stdin closes, and prints each result as a line of JSON.

No client sets a timeout, a keepalive or a retry. Each is a generator of the addresses that answered, and of its errors.
"""

import itertools
import json
import os
import signal
import subprocess
import sys
import threading
import time

import grpc
import requests

SERVICE, POD, *NAMES = sys.argv[1:]
PAUSE_SECONDS = 0.02


def get_repeatedly(get):
    while True:
        try:
            response = get(f"http://{SERVICE}:8080/")
            response.raise_for_status()
            yield response.text
        except requests.RequestException as error:
            yield error
        time.sleep(PAUSE_SECONDS)


def http_kept_alive():
    with requests.Session() as session:
        yield from get_repeatedly(session.get)


def http_new_connections():
    yield from get_repeatedly(requests.get)


def grpc_stream():
    with grpc.insecure_channel(f"{SERVICE}:9090") as channel:
        while True:
            try:
                for message in channel.unary_stream("/Bench/Watch")(b""):
                    yield message.decode()
            except grpc.RpcError as error:
                yield RuntimeError(f"{error.code()}: {error.details()}")
            time.sleep(PAUSE_SECONDS)


def redis_blocked():
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    while True:
        with subprocess.Popen(["redis-cli", "-h", SERVICE], text=True, **pipes) as cli:
            try:
                cli.stdin.write("CLIENT INFO\nBLPOP empty 0\n")
                cli.stdin.close()
                for line in filter(str.strip, cli.stdout):
                    server = line.partition(" laddr=")[2].partition(":")[0]
                    yield server or RuntimeError(line.strip())
            finally:
                cli.kill()
        time.sleep(PAUSE_SECONDS)


def run(client):
    # The Service chooses a replica for each connection, so start again until it chooses POD.
    while next(results := client()) != POD:
        results.close()
        time.sleep(PAUSE_SECONDS)
    for result in itertools.chain([POD], results):
        outcome = {"Ok": result} if isinstance(result, str) else {"Err": str(result)[:300]}
        os.write(1, json.dumps({"client": client.__name__, "result": outcome}).encode() + b"\n")


for client in http_kept_alive, http_new_connections, grpc_stream, redis_blocked:
    if client.__name__ in NAMES:
        threading.Thread(target=run, args=[client], daemon=True).start()
sys.stdin.read()
# This process leads a group, which includes redis-cli.
os.killpg(os.getpid(), signal.SIGKILL)
