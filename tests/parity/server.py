"""A client for one API server that records a comparable form of each response."""
import base64
import copy
import http.client
import json
import re
import select
import socket
import ssl
import subprocess
import tempfile
import time
import urllib.parse
from collections.abc import Callable, Iterator
from typing import Any

CONTENT_TYPES = {
    "json": "application/json-patch+json",
    "merge": "application/merge-patch+json",
    "strategic": "application/strategic-merge-patch+json",
    "apply": "application/apply-patch+yaml",
}
NAMESPACE = "parity"
# Values that each server chooses for itself.
CHOSEN = re.compile(r"(uid|resourceVersion|Timestamp|Time|clusterIP|clusterIPs\[\d+\]|nodePort)$")


class Server:
    def __init__(self, kubeconfig: str, apply_command: list[str], timeout: float = 60) -> None:
        self.timeout = timeout
        self.kubeconfig = kubeconfig
        self.apply_command = apply_command
        self.records = {}
        self.prefix = ""
        config = json.loads(self.kubectl("config", "view", "--flatten", "--minify", "-o", "json").stdout)
        cluster, user = config["clusters"][0]["cluster"], config["users"][0]["user"]
        self.url = urllib.parse.urlsplit(cluster["server"])
        self.server_name = cluster.get("tls-server-name", self.url.hostname)
        self.tls = ssl.create_default_context(cadata=base64.b64decode(cluster["certificate-authority-data"]).decode())
        self.tls.verify_flags &= ~ssl.VERIFY_X509_STRICT
        self.headers = {"User-Agent": "parity/1"}
        if "token" in user:
            self.headers["Authorization"] = f"Bearer {user['token']}"
        else:
            with tempfile.NamedTemporaryFile() as pem:
                pem.write(b"\n".join(base64.b64decode(user[f"client-{part}-data"]) for part in ["certificate", "key"]))
                pem.flush()
                self.tls.load_cert_chain(pem.name)
        self.connection = http.client.HTTPConnection(self.url.netloc)

    def another(self) -> "Server":
        """A client with a connection of its own, for another thread."""
        other = copy.copy(self)
        other.connection = http.client.HTTPConnection(self.url.netloc)
        return other

    def kubectl(self, *arguments: str, manifest: Any = None) -> subprocess.CompletedProcess[str]:
        return run(["kubectl", "--kubeconfig", self.kubeconfig, *arguments], manifest)

    def request(self, method, path, body=None, patch=None, **query):
        """Returns the response, which must be read before the next request."""
        # An idle connection is readable once the server has closed it.
        if self.connection.sock and select.select([self.connection.sock], [], [], 0)[0]:
            self.connection.close()
        if self.connection.sock is None:
            tcp = socket.create_connection((self.url.hostname, self.url.port), timeout=self.timeout)
            tcp.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            self.connection.sock = self.tls.wrap_socket(tcp, server_hostname=self.server_name)
        headers = {**self.headers, "Content-Type": CONTENT_TYPES.get(patch, patch or "application/json")}
        text = body if body is None or isinstance(body, str) else json.dumps(body, separators=(",", ":"))
        self.connection.request(method, f"{path}?{urllib.parse.urlencode(query)}", text, headers)
        return self.connection.getresponse()

    def send(self, method: str, path: str, body: Any = None, patch: Any = None, **query: Any) -> tuple[int, Any, list[str]]:
        """Returns the status code, the parsed body and the warnings."""
        response = self.request(method, path, body, patch, **query)
        text = response.read()
        return response.status, json.loads(text) if text.startswith(b"{") else {}, response.headers.get_all("Warning", [])

    def get(self, path: str) -> Any:
        return self.send("GET", path)[1]

    def resource(self, manifest):
        """The discovery entry of a manifest's kind, with its collection's path and its subresources."""
        base = f"/{'apis' if '/' in manifest['apiVersion'] else 'api'}/{manifest['apiVersion']}"
        entries = self.get(base).get("resources", [])
        for entry in entries:
            if entry["kind"] == manifest["kind"] and "/" not in entry["name"]:
                scope = f"/namespaces/{NAMESPACE}" if entry["namespaced"] else ""
                parts = [e["name"].split("/")[1] for e in entries if e["name"].startswith(entry["name"] + "/")]
                return f"{base}{scope}/{entry['name']}", parts
        return None

    def step(self, name, method, path, body=None, patch=None, **query):
        reply = self.send(method, path, body, patch, **query)
        self.record(name, *reply, with_status=method == "POST")
        return reply[1]

    def update(self, name, path, change, **query):
        """Reads, changes and replaces an object; again if one of Trellis' controllers wrote in between."""
        for _ in range(20):
            current = self.get(path)
            change(current)
            reply = self.send("PUT", path, current, **query)
            if reply[0] != 409:
                break
        self.record(name, *reply)

    def record(self, name, code, body, warnings=(), with_status=False):
        facts = {"code": code}
        facts.update({f"warning {text}": True for text in warnings if re.search("(unknown|duplicate) field", text)})
        if body.get("kind") == "Status":
            facts["reason"] = body.get("reason")
            for cause in body.get("details", {}).get("causes", []):
                if cause.get("reason") == "FieldManagerConflict":
                    facts[f"conflict {cause['field']}"] = cause["message"]
        else:
            # Only Trellis runs controllers, so after the creation the status differs.
            body = {key: value for key, value in body.items() if key != "status" or with_status}
            body["metadata"] = dict(body.get("metadata", {}))
            for entry in body["metadata"].pop("managedFields", []):
                owner = "/".join(entry[key] for key in ["manager", "operation", "apiVersion", "subresource"] if key in entry)
                facts.update({f"owner {owner} {path}": True for path in owned(entry["fieldsV1"], "")})
            facts.update(flatten(body, ""))
        assert self.prefix + name not in self.records, name
        self.records[self.prefix + name] = facts


def run(command: list[str], manifest: Any = None) -> subprocess.CompletedProcess[str]:
    return subprocess.run(command, input=manifest and json.dumps(manifest), capture_output=True, text=True, timeout=120)


def wait_for(what: str, condition: Callable[[], Any]) -> Any:
    deadline = time.monotonic() + 120
    while not (result := condition()):
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting for {what}")
        time.sleep(0.2)
    return result


def flatten(value: Any, path: str) -> Iterator[tuple[str, Any]]:
    if isinstance(value, dict) and value:
        for key, child in value.items():
            yield from flatten(child, f"{path}.{key}")
    elif isinstance(value, list) and value:
        for index, child in enumerate(value):
            yield from flatten(child, f"{path}[{index}]")
    else:
        yield path, "(set)" if value and CHOSEN.search(path) else value


def owned(fields: dict[str, Any], path: str) -> Iterator[str]:
    """The paths in a FieldsV1 set."""
    for key, child in fields.items():
        step = "" if key == "." else f".{key[2:]}" if key.startswith("f:") else f"[{key[2:]}]"
        yield from owned(child, path + step) if child else [path + step]
