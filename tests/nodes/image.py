#!/usr/bin/env python3
"""Writes an OCI image with local programs and the libraries that they need."""
import argparse, hashlib, io, json, re, subprocess, tarfile

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("out")
parser.add_argument("name")
parser.add_argument("files", nargs="*", metavar="SOURCE:TARGET")
parser.add_argument("--base", help="an image to which a layer is added")
parser.add_argument("--libraries-of", help="a program in the base")
parser.add_argument("--entrypoint")
args = parser.parse_args()

blobs, layers = {}, []
config = {"os": "linux", "architecture": "amd64", "rootfs": {"type": "layers", "diff_ids": []},
          "config": {"Env": ["PATH=/usr/local/bin:/usr/sbin:/usr/bin"]}}


def store(kind, data):
    digest = hashlib.sha256(data).hexdigest()
    blobs[f"blobs/sha256/{digest}"] = data
    return {"mediaType": f"application/vnd.oci.image.{kind}", "digest": f"sha256:{digest}", "size": len(data)}


if args.base:
    base = tarfile.open(args.base)
    read = lambda descriptor: base.extractfile("blobs/" + descriptor["digest"].replace(":", "/")).read()
    manifest = json.loads(read(json.load(base.extractfile("index.json"))["manifests"][0]))
    config = json.loads(read(manifest["config"]))
    layers = [store("layer.v1.tar+gzip", read(layer)) for layer in manifest["layers"]]
if args.entrypoint:
    config["config"]["Entrypoint"] = [args.entrypoint]

files = {target: source for source, target in (pair.split(":") for pair in args.files)}
for program in list(files.values()) + [args.libraries_of] * bool(args.libraries_of):
    for library in re.findall(r"(/\S+) \(0x", subprocess.run(["ldd", program], capture_output=True, text=True).stdout):
        files[library] = library
# The programs of conda-forge name it, although ldd does not list it.
files["/lib64/ld-linux-x86-64.so.2"] = "/lib64/ld-linux-x86-64.so.2"
# Without this list, the loader misses libraries outside its default directories, such as those of a newer GCC.
files["/etc/ld.so.cache"] = "/etc/ld.so.cache"

layer = io.BytesIO()
with tarfile.open(fileobj=layer, mode="w", dereference=True) as tar:
    for target, source in files.items():
        tar.add(source, target.lstrip("/"))
layers.append(store("layer.v1.tar", layer.getvalue()))
config["rootfs"]["diff_ids"].append(layers[-1]["digest"])

manifest = {"schemaVersion": 2, "mediaType": "application/vnd.oci.image.manifest.v1+json",
            "config": store("config.v1+json", json.dumps(config).encode()), "layers": layers}
manifest = store("manifest.v1+json", json.dumps(manifest).encode()) | {"annotations": {"io.containerd.image.name": args.name}}
blobs["index.json"] = json.dumps({"schemaVersion": 2, "manifests": [manifest]}).encode()
blobs["oci-layout"] = b'{"imageLayoutVersion": "1.0.0"}'
with tarfile.open(args.out, "w") as tar:
    for path, data in blobs.items():
        info = tarfile.TarInfo(path)
        info.size = len(data)
        tar.addfile(info, io.BytesIO(data))
