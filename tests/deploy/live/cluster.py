"""A Kubernetes control plane on loopback: etcd, the API server and the controller manager."""

import json
import secrets
import ssl
import urllib.request
from contextlib import ExitStack, contextmanager

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from tests.deploy.live.container import GATEWAY
from tests.deploy.live.tools import TIMEOUT_S, TOOLS, attempt, background, run, until

SERVER = "https://127.0.0.1:6443"


class Cluster:
    def __init__(self, directory):
        self.token = secrets.token_hex()
        self.certificate = directory / "certificates" / "apiserver.crt"
        self.kubeconfig = directory / "kubeconfig"
        self._kubectl = (
            TOOLS / "kubectl", "--kubeconfig", self.kubeconfig, "--cache-dir", directory / "cache",
        )  # fmt: skip
        server = {"server": SERVER, "certificate-authority": str(self.certificate)}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": self.token}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        self.kubeconfig.write_text(json.dumps(config))

    def attempt(self, *words, **options):
        return attempt(*self._kubectl, *words, **options)

    def kubectl(self, *words, **options):
        return run(*self._kubectl, *words, **options)

    def request(self, method, path, body=None):
        """Raises HTTPError."""
        kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self.token}", "Content-Type": kind}
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(SERVER + path, data, headers, method=method)
        context = ssl.create_default_context(cafile=self.certificate)
        with urllib.request.urlopen(request, timeout=TIMEOUT_S, context=context) as reply:
            return json.load(reply)

    def create_restricted_namespace(self, name):
        self.kubectl("create", "namespace", name)
        levels = (f"pod-security.kubernetes.io/{mode}=restricted" for mode in ("enforce", "warn"))
        self.kubectl("label", "namespace", name, *levels)


@contextmanager
def control_plane(directory):
    cluster = Cluster(directory)
    (tokens := directory / "tokens.csv").write_text(f"{cluster.token},admin,1,system:masters\n")
    (key := directory / "accounts.key").write_bytes(
        rsa.generate_private_key(65537, 2048).private_bytes(
            serialization.Encoding.PEM,
            serialization.PrivateFormat.TraditionalOpenSSL,
            serialization.NoEncryption(),
        )
    )
    with ExitStack() as stack:

        def start(program, *flags):
            log = directory / f"{program}.log"
            return stack.enter_context(background(log, TOOLS / program, *flags))

        start("etcd", f"--data-dir={directory}/etcd")
        server = start(
            "kube-apiserver",
            "--etcd-servers=http://127.0.0.1:2379",
            "--bind-address=127.0.0.1",
            f"--advertise-address={GATEWAY}",
            f"--cert-dir={cluster.certificate.parent}",
            f"--token-auth-file={tokens}",
            "--authorization-mode=RBAC",
            "--service-cluster-ip-range=10.96.0.0/24",
            f"--service-account-issuer={SERVER}",
            f"--service-account-key-file={key}",
            f"--service-account-signing-key-file={key}",
        )
        until(lambda: server.poll() or cluster.attempt("get", "--raw=/readyz").stdout == "ok")
        assert server.poll() is None, f"see {directory}/kube-apiserver.log"
        start(
            "kube-controller-manager",
            f"--kubeconfig={cluster.kubeconfig}",
            "--controllers=statefulset,disruption,serviceaccount",
            "--leader-elect=false",
            "--secure-port=0",
        )
        yield cluster
