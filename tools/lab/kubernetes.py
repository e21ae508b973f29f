"""A real single-node Kubernetes, from conda-forge's and Debian's packages, in its own namespaces and cgroups.

    with kubernetes_lab() as kubernetes:
        kubernetes.kubectl("apply", "--filename=-", input_=manifests)

- The node has containerd, kube-proxy and CoreDNS. It has no ingress controller or load balancer, does not enforce
  NetworkPolicies, and has no route beyond the lab's bridge.
- The default storage class has `VOLUME_COUNT` local volumes. Like new disks, they belong to root and have `lost+found`.
- It pulls every image from its own registry, whichever registry the name begins with. That has the lab's busybox image
  under `BUSYBOX_NAMES`.
- It cannot change this machine by accident: /sys and /proc/sys (except `net`) are read-only, and the Debian packages
  are only unpacked, so no service starts.

`PYTHONPATH=tools python -m lab.kubernetes` keeps a cluster until it is interrupted. Tests use it instead
of starting their own if `SWARMLET_TEST_KUBERNETES` is set as it prints.
"""

import hashlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import yaml

from lab import conda_tools, image
from lab.cluster import eventually
from lab.debian_packages import unpack_packages
from lab.hosts import why_no_namespaces
from lab.network import Network
from lab.registry import INSECURE, REGISTRY
from lab.servers import JOIN_CGROUPS, PATH
from lab.workspace import Workspace, end_process, run, start_time

CONDA_PACKAGES = ("kubernetes-server", "kubernetes-node", "kubernetes-client", "coredns")
DEBIAN_PACKAGES = ("etcd-server", "containerd", "containernetworking-plugins")
NODE, STORAGE_CLASS, VOLUME_COUNT = "kubernetes", "local", 40
BUSYBOX_NAMES = (
    "pause:latest",
    f"library/{image.NAME}",
    "library/busybox:latest",
    "library/busybox:1.37",
    "library/busybox:1.37-musl",
)
SERVICE_NETWORK, POD_NETWORK = "10.96.0.0/16", "10.98.0.0/24"
SMALL_DISK = "/run/small"
"""A file system of 1 MiB on the node."""
START_DEADLINE_S = 300.0
KEPT_VARIABLE = "SWARMLET_TEST_KUBERNETES"

CONNECT = f"""
ip link add eth0 type veth peer name "$LINK" netns "$LAB_PID"
ip address add "$ADDRESS/24" dev eth0; ip link set eth0 up; ip link set lo up; ip route add {SERVICE_NETWORK} dev eth0
nsenter --net --target "$LAB_PID" ip link set "$LINK" master "$BRIDGE" up
exec "$@"
"""
# A kubelet insists on these values for the whole machine, so it gets files that have them.
ISOLATE = f"""
hostname {NODE}
for folder in /run /var/log /var/lib; do mount -t tmpfs tmpfs $folder; done
echo '127.0.0.1 localhost {NODE}' >hosts; mount --bind hosts /etc/hosts
mount --bind /proc/sys/net /proc/sys/net; mount --rbind /proc/sys /proc/sys; mount -o remount,bind,ro /proc/sys
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \\
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run); echo "${{setting#*=}}" >"$file"; mount --bind "$file" "/proc/sys/${{setting%=*}}"
done
umount -l /sys; mount -t sysfs sysfs /sys; mount -o remount,bind,ro /sys
mount -t tmpfs -o mode=755 tmpfs /sys/fs/cgroup
echo "$HIERARCHIES" | while read -r target type options; do
  mkdir -p "$target"; mount -t "$type" -o "$options" cgroup "$target"
done
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then  # on cgroup v2, only leaves may have processes
  mkdir /sys/fs/cgroup/init; echo 1 >/sys/fs/cgroup/init/cgroup.procs
fi
mount --make-rshared /
"""
START_API = f"""
etcd --data-dir /run/etcd >etcd.log 2>&1 &
kube-apiserver --etcd-servers http://127.0.0.1:2379 --advertise-address "$ADDRESS" --cert-dir certs \\
  --token-auth-file tokens --authorization-mode RBAC --allow-privileged --service-cluster-ip-range {SERVICE_NETWORK} \\
  --service-account-issuer https://kubernetes.invalid --service-account-key-file accounts.key \\
  --service-account-signing-key-file accounts.key --kubelet-preferred-address-types Hostname >api.log 2>&1 &
"""
START_NODE = f"""
mkdir {SMALL_DISK}; mount -t tmpfs -o size=1m tmpfs {SMALL_DISK}
docker-registry serve registry.yml >registry.log 2>&1 &
containerd --config containerd.toml >containerd.log 2>&1 &
until [ -e api-ready ]; do sleep 0.2; done
kube-controller-manager --kubeconfig kubeconfig --leader-elect=false --secure-port 0 --flex-volume-plugin-dir flex \\
  --service-account-private-key-file accounts.key --root-ca-file certs/apiserver.crt >controllers.log 2>&1 &
kube-scheduler --kubeconfig kubeconfig --leader-elect=false --secure-port 0 >scheduler.log 2>&1 &
kubelet --config kubelet.yaml --kubeconfig kubeconfig --node-ip "$ADDRESS" --root-dir "$PWD/kubelet" >kubelet.log 2>&1 &
kube-proxy --kubeconfig kubeconfig --proxy-mode nftables --cluster-cidr {POD_NETWORK} --conntrack-max-per-core 0 \\
  --oom-score-adj 0 >proxy.log 2>&1 &
coredns -conf Corefile >coredns.log 2>&1 &
"""
CONTAINERD = """\
version = 2
root = "{directory}/containerd"
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.snapshotter.v1.aufs"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{registry}/pause:latest"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "{plugins}", conf_dir = "{directory}/cni"}}
[plugins."io.containerd.grpc.v1.cri".registry.mirrors."*"]
endpoint = ["http://{registry}"]
"""
COREFILE = """\
. {
  errors
  kubernetes cluster.local in-addr.arpa {
    kubeconfig kubeconfig lab
  }
}
"""
KUBELET = {
    "apiVersion": "kubelet.config.k8s.io/v1beta1",
    "kind": "KubeletConfiguration",
    "address": "127.0.0.1",  # only the API server can reach it, so it needs no authentication
    "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
    "authorization": {"mode": "AlwaysAllow"},
    "failCgroupV1": False,
    "failSwapOn": False,
    "cgroupsPerQOS": False,
    "enforceNodeAllocatable": [],
    "protectKernelDefaults": True,
    "oomScoreAdj": 0,
    "maxOpenFiles": 10_000,
    "resolvConf": "",
    "clusterDomain": "cluster.local",
    "imageGCHighThresholdPercent": 100,
    "evictionHard": {"memory.available": "10Mi"},
    "volumePluginDir": "/run/flex",
}


class Kubernetes:
    """A running cluster."""

    def __init__(self, directory: Path) -> None:
        self.directory, self.kubeconfig = directory, directory / "kubeconfig"
        self.address = (directory / "address").read_text()
        """The node's address, at which this machine reaches node ports."""
        self.registry = f"{self.address}:5000"
        self.environment = {
            "PATH": f"{conda_tools.install('kubernetes-client').parent}:{os.environ['PATH']}",
            "KUBECACHEDIR": str(directory / "cache"),
            "CONTAINERS_REGISTRIES_CONF": str(directory / "registries.conf"),
            "no_proxy": "*",
            "NO_PROXY": "*",
        }
        """Variables with which a program finds `kubectl`, and reaches the API server and the registry."""

    def kubectl(self, *arguments: str, input_: str = "", check: bool = True, timeout_s: float = 600.0) -> str:
        """Run `kubectl` and return its standard output. Raises `ChildProcessError` with its errors."""
        argv, environment = ["kubectl", f"--kubeconfig={self.kubeconfig}", *arguments], os.environ | self.environment
        done = subprocess.run(
            argv, input=input_, env=environment, capture_output=True, text=True, timeout=timeout_s, check=False
        )
        if check and done.returncode:
            raise ChildProcessError(f"kubectl {' '.join(arguments)}: {done.stderr}")
        return done.stdout

    def get(self, *arguments: str) -> Any:
        """Return the parsed result of `kubectl get`."""
        return json.loads(self.kubectl("get", "--output=json", *arguments))

    def node_port(self, namespace: str, port: int) -> int:
        """Return the port of `address` that leads to a published port."""
        services = self.get("services", f"--namespace={namespace}")["items"]
        entries = (entry for service in services for entry in service["spec"].get("ports", ()))
        return next(int(entry["nodePort"]) for entry in entries if entry["port"] == port and "nodePort" in entry)

    def volume_path(self, namespace: str, claim: str) -> Path:
        """Return the directory of a bound claim."""
        volume: str = self.get("pvc", claim, f"--namespace={namespace}")["spec"]["volumeName"]
        return self.directory / "volumes" / volume

    def push(self, source: str, name: str) -> None:
        """Publish an image that skopeo can read, such as `oci:DIRECTORY`, under a name such as `library/web:1`."""
        argv = ("skopeo", "copy", "--src-tls-verify=false", "--dest-tls-verify=false", source)
        run(*argv, f"docker://{self.registry}/{name}", timeout_s=600, env=os.environ | self.environment)

    def push_files(self, write_tar: Callable[[Path], object], *names: str) -> None:
        """Publish an image whose only layer is the tar file that `write_tar` writes."""
        archive = _build_image(Path(tempfile.mkdtemp(dir=self.directory)), write_tar)
        for name in names:
            self.push(f"docker-archive:{archive}", name)

    def show_logs(self) -> None:
        """Print the end of each component's log, which is deleted with the cluster."""
        for log in sorted(self.directory.glob("*.log")):
            print(f"--- {log.name}", *log.read_text(errors="replace").splitlines()[-10:], sep="\n")


def why_unavailable() -> str | None:
    """Return why no cluster can run on this machine, or None if one can."""
    missing = [name for name in ("apt-get", "skopeo", "docker-registry", "openssl") if shutil.which(name) is None]
    reasons = (why_no_namespaces(), *map(conda_tools.why_unavailable, CONDA_PACKAGES))
    return f"needs {', '.join(missing)}" if missing else next(filter(None, reasons), None)


@contextmanager
def kubernetes_lab() -> Iterator[Kubernetes]:
    """Yield a ready cluster, and remove it afterwards."""
    if kept := os.environ.get(KEPT_VARIABLE):
        yield Kubernetes(Path(kept))
        return
    workspace, process = Workspace.create(), None
    try:
        network = Network(workspace)
        (workspace.path / "address").write_text(network.address(1))
        kubernetes = Kubernetes(workspace.path)
        _write_configuration(kubernetes)
        process = _boot(workspace, network, ISOLATE + START_API + START_NODE + "wait")
        try:
            _wait_until_ready(kubernetes, process)
        except Exception:
            kubernetes.show_logs()
            raise
        yield kubernetes
    finally:
        if process is not None:  # `unshare` ignores SIGTERM; its end kills the whole PID namespace
            end_process(process.pid, start_time(process.pid), signal.SIGKILL)
        workspace.close()


def _boot(workspace: Workspace, network: Network, script: str) -> subprocess.Popen[bytes]:
    hierarchies = run("findmnt", "-rn", "--types=cgroup,cgroup2", "--output=TARGET,FSTYPE,FS-OPTIONS").strip()
    cgroups = [Path(line.split()[0], workspace.path.name) for line in hierarchies.splitlines()]
    for group in cgroups:
        workspace.create_cgroup(group)
    programs = [
        unpack_packages("kubernetes", DEBIAN_PACKAGES) / "usr/bin",
        *(conda_tools.install(name).parent for name in CONDA_PACKAGES),
    ]
    variables = {
        "PATH": ":".join([*map(str, programs), PATH.removeprefix("PATH=")]),
        "CGROUPS": " ".join(map(str, cgroups)),
        "HIERARCHIES": hierarchies,
        "LAB_PID": str(os.getpid()),
        "LINK": f"{network.tag}v1",
        "BRIDGE": network.bridge,
        "ADDRESS": network.address(1),
    }
    workspace.record("link", name=variables["LINK"])
    argv = [
        *("unshare", "--net", "sh", "-ec", CONNECT, "connect"),
        *("unshare", "--mount", "--pid", "--mount-proc", "--uts", "--ipc", "--fork", "--kill-child"),
        *("sh", "-ec", JOIN_CGROUPS, "join", "unshare", "--cgroup", "sh", "-ec", script),
    ]
    return workspace.spawn(argv, workspace.path / "boot.log", env=variables)


def _wait_until_ready(kubernetes: Kubernetes, process: subprocess.Popen[bytes]) -> None:
    def wait_for(what: str, *arguments: str) -> None:
        eventually(what, lambda: process.poll() is not None or kubernetes.kubectl(*arguments), START_DEADLINE_S, 1.0)
        assert process.poll() is None, "Kubernetes did not start"

    wait_for("the API server is ready", "get", "--raw=/readyz")
    (kubernetes.directory / "api-ready").touch()
    storage = _make_storage(kubernetes.directory / "volumes")
    kubernetes.kubectl("create", "--validate=false", "--filename=-", input_=yaml.safe_dump_all(storage))
    kubernetes.push_files(image.build_archive, *BUSYBOX_NAMES)
    wait_for("the node is ready", "wait", "--for=condition=Ready", f"node/{NODE}")
    wait_for("the controllers run", "get", "serviceaccount/default")


def _write_configuration(kubernetes: Kubernetes) -> None:
    directory, token, registry = kubernetes.directory, secrets.token_hex(16), kubernetes.registry
    server = {
        "server": f"https://{kubernetes.address}:6443",
        "certificate-authority": f"{directory}/certs/apiserver.crt",
    }
    kubeconfig = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "lab",
        "contexts": [{"name": "lab", "context": {"cluster": "lab", "user": "admin"}}],
        "users": [{"name": "admin", "user": {"token": token}}],
        "clusters": [{"name": "lab", "cluster": server}],
    }
    # Routed rather than bridged, so that Services work without br_netfilter.
    plugin = {"type": "ptp", "ipam": {"type": "host-local", "subnet": POD_NETWORK, "routes": [{"dst": "0.0.0.0/0"}]}}
    plugins = unpack_packages("kubernetes", DEBIAN_PACKAGES) / "usr/lib/cni"
    files = {
        "kubeconfig": yaml.safe_dump(kubeconfig),
        "tokens": f"{token},admin,1,system:masters\n",
        "accounts.key": run("openssl", "ecparam", "-genkey", "-noout", "-name", "prime256v1"),
        "kubelet.yaml": yaml.safe_dump(KUBELET | {"clusterDNS": [kubernetes.address]}),
        "containerd.toml": CONTAINERD.format(directory=directory, registry=registry, plugins=plugins),
        "cni/lab.conflist": json.dumps({"cniVersion": "1.0.0", "name": "lab", "plugins": [plugin]}),
        "Corefile": COREFILE,
        "registry.yml": REGISTRY.format(folder=directory, address=registry),
        "registries.conf": INSECURE.format(address=registry),
    }
    (directory / "cni").mkdir()
    for name, text in files.items():
        (directory / name).touch(0o600)
        (directory / name).write_text(text)


def _make_storage(directory: Path) -> Iterator[dict[str, Any]]:
    """Create the volumes' directories, and yield the storage class and its volumes."""
    yield {
        "apiVersion": "storage.k8s.io/v1",
        "kind": "StorageClass",
        "metadata": {"name": STORAGE_CLASS, "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}},
        "provisioner": "kubernetes.io/no-provisioner",
        "volumeBindingMode": "WaitForFirstConsumer",
    }
    on_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [NODE]}]}
    for name in (f"volume-{index}" for index in range(VOLUME_COUNT)):
        (directory / name / "lost+found").mkdir(0o700, parents=True)
        spec = {
            "storageClassName": STORAGE_CLASS,
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce", "ReadWriteMany"],
            "local": {"path": str(directory / name)},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_node]}},
        }
        yield {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": {"name": name}, "spec": spec}


def _build_image(directory: Path, write_tar: Callable[[Path], object]) -> Path:
    """Return a Docker archive of an image. Its command sleeps, as that of a pod's sandbox must."""
    write_tar(directory / "layer.tar")
    digest = hashlib.sha256((directory / "layer.tar").read_bytes()).hexdigest()
    config = {
        "architecture": run("dpkg", "--print-architecture").strip(),
        "os": "linux",
        "config": {"Cmd": ["/bin/sleep", "1000000"], "Env": ["PATH=/bin"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{digest}"]},
    }
    (directory / "config.json").write_text(json.dumps(config))
    (directory / "manifest.json").write_text(json.dumps([{"Config": "config.json", "Layers": ["layer.tar"]}]))
    return Path(shutil.make_archive(str(directory), "tar", directory))


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    with suppress(KeyboardInterrupt), kubernetes_lab() as running:
        print(f"export {KEPT_VARIABLE}={running.directory} KUBECONFIG={running.kubeconfig}", flush=True)
        signal.pause()
