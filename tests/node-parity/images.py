"""Builds the scenarios' images, as one archive in the format of `docker save`."""
import hashlib
import io
import json
import pathlib
import platform
import shutil
import subprocess
import tarfile

BUSYBOX = "trellis.local/parity/busybox:1"
CONFIG = {"Env": ["PATH=/bin"], "Cmd": ["sh", "-c", "trap 'exit 0' TERM; sleep 3600 & wait"]}


def digest(data):
    return hashlib.sha256(data).hexdigest()


def name_of(image):
    return f"trellis.local/parity/{digest(json.dumps(image, sort_keys=True).encode())[:12]}:1"


def tar(files):
    """Each value is a file's content, or has some of `content`, `link`, `mode`, `uid` and `gid`. A directory ends in a slash."""
    output = io.BytesIO()
    with tarfile.open(fileobj=output, mode="w") as writer:
        for path, entry in files.items():
            entry = entry if isinstance(entry, dict) else {"content": entry}
            content = entry.get("content") or b""
            content = content.encode() if isinstance(content, str) else content
            header = tarfile.TarInfo(path.strip("/"))
            header.size, header.uid, header.gid = len(content), entry.get("uid", 0), entry.get("gid", 0)
            header.mode = entry.get("mode", 0o755 if path.endswith("/") else 0o644)
            if path.endswith("/"):
                header.type = tarfile.DIRTYPE
            elif "link" in entry:
                header.type, header.linkname, header.mode = tarfile.SYMTYPE, entry["link"], 0o777
            writer.addfile(header, io.BytesIO(content))
    return output.getvalue()


def program(path):
    return {"content": pathlib.Path(path).read_bytes(), "mode": 0o755}


def busybox_layer():
    applets = subprocess.run(["busybox", "--list"], capture_output=True, text=True, check=True).stdout.split()
    return tar({
        "bin/": None,
        **{f"bin/{applet}": {"link": "busybox"} for applet in applets},
        "bin/busybox": program(shutil.which("busybox")),
        "etc/": None,
        "etc/passwd": "root:x:0:0::/root:/bin/sh\nweb:x:1000:1000::/home/web:/bin/sh\n",
        "etc/group": "root:x:0:\nweb:x:1000:\nstaff:x:50:web\n",
        "root/": None,
        "tmp/": {"mode": 0o1777},
    })


def archive(images):
    """Takes a mapping from names to the values of `image` steps."""
    base, files, manifest = busybox_layer(), {}, []
    for name, image in images.items():
        layers = [base] if image.get("busybox", True) else []
        layers += [tar(image["files"])] if "files" in image else []
        settings = {**CONFIG, **image.get("config", {})}
        config = json.dumps({
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[platform.machine()],
            "os": "linux",
            "config": {key: value for key, value in settings.items() if value is not None},
            "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest(layer)}" for layer in layers]},
        }).encode()
        files.update({digest(blob): blob for blob in [config, *layers]})
        manifest.append({"Config": digest(config), "RepoTags": [name], "Layers": [digest(layer) for layer in layers]})
    return tar({**files, "manifest.json": json.dumps(manifest)})
