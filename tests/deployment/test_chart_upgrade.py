"""`helm upgrade` against Kubernetes' API server and StatefulSet controller. There is no node, so no pod gets ready."""

import json
import ssl
import subprocess
import urllib.request
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
from operations.domain import free_port
from operations.programs import program
from waiting import wait_until

pytestmark = [pytest.mark.long, pytest.mark.timeout(1200), pytest.mark.may_skip("is not on PATH")]
ROOT, CHART = Path(__file__).resolve().parents[2], "docker/helm/totalorder"
FIRST_CHART = "a2db517f"
"""A commit whose chart has no service account, variables or podManagementPolicy."""
VALUES = ("--set=sequencer.settings.topics={orders}", "--set=relay.enabled=true,relay.public=true")


class Cluster(ExitStack):
    def __init__(self, folder):
        super().__init__()
        self.folder, self.port, self.config = folder, free_port(), folder / "kubeconfig"

    def start(self):
        folder, store, peer = self.folder, f"http://127.0.0.1:{free_port()}", f"http://127.0.0.1:{free_port()}"
        key, certificate = folder / "key.pem", folder / "certificate.pem"
        names = ["-subj", "/CN=test", "-addext", "subjectAltName=IP:127.0.0.1"]
        made = ["-newkey", "rsa:2048", "-nodes", "-keyout", key, "-out", certificate]
        subprocess.run(["openssl", "req", "-x509", *names, *made], check=True, capture_output=True)
        (folder / "tokens").write_text("test,test,1,system:masters\n")
        server = {"server": f"https://127.0.0.1:{self.port}", "certificate-authority": str(certificate)}
        config = {"apiVersion": "v1", "kind": "Config", "current-context": "test"}
        config["clusters"] = [{"name": "test", "cluster": server}]
        config["users"] = [{"name": "test", "user": {"token": "test"}}]
        config["contexts"] = [{"name": "test", "context": {"cluster": "test", "user": "test"}}]
        self.config.write_text(json.dumps(config))
        self._tls = ssl.create_default_context(cafile=certificate)
        self._spawn(
            "etcd",
            f"--data-dir={folder}/etcd --listen-client-urls={store} --advertise-client-urls={store} --unsafe-no-fsync "
            f"--listen-peer-urls={peer} --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}",
        )
        self._spawn(
            "kube-apiserver",
            f"--etcd-servers={store} --bind-address=127.0.0.1 --advertise-address=127.0.0.1 --secure-port={self.port} "
            f"--endpoint-reconciler-type=none --tls-cert-file={certificate} --tls-private-key-file={key} "
            f"--token-auth-file={folder}/tokens --service-account-issuer=test --service-account-key-file={key} "
            f"--service-account-signing-key-file={key} --service-cluster-ip-range=10.0.0.0/24",
        )
        wait_until(lambda: self.call("api/v1/namespaces/default"), "the API server is ready", bound_s=400)
        self._spawn(
            "kube-controller-manager",
            f"--kubeconfig={self.config} --secure-port=0 --leader-elect=false "
            "--controllers=statefulset,serviceaccount,garbagecollector",
        )

    def _spawn(self, name, arguments):
        log = self.enter_context((self.folder / f"{name}.log").open("w"))
        process = self.enter_context(subprocess.Popen([program(name), *arguments.split()], stdout=log, stderr=log))
        self.callback(process.kill)

    def call(self, path, method="GET"):
        request = urllib.request.Request(
            method=method, url=f"https://127.0.0.1:{self.port}/{path}", headers={"Authorization": "Bearer test"}
        )
        with suppress(OSError), urllib.request.urlopen(request, context=self._tls, timeout=60) as response:
            return json.load(response)
        return None

    def helm(self, *words):
        command = [program("helm"), f"--kubeconfig={self.config}", *words]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode == 0, done.stderr

    def policy(self, release):
        found = self.call(f"apis/apps/v1/namespaces/default/statefulsets/{release}-sequencer")
        return found["spec"]["podManagementPolicy"]

    def until_image(self, release, tag):
        def has_it():
            pod = self.call(f"api/v1/namespaces/default/pods/{release}-sequencer-0")
            return pod is not None and pod["spec"]["containers"][0]["image"] == f"totalorder:{tag}"

        wait_until(has_it, f"the pod has the image {tag}", bound_s=300)


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("cluster")) as running:
        running.start()
        yield running


def test_an_upgrade_replaces_a_pod_that_never_became_ready(cluster):
    cluster.helm("install", "new", ROOT / CHART, *VALUES, "--set=image.tag=broken,serviceAccount.create=true")
    assert cluster.policy("new") == "Parallel"
    cluster.until_image("new", "broken")
    cluster.helm("upgrade", "new", ROOT / CHART, "--reuse-values", "--set=image.tag=fixed")
    cluster.until_image("new", "fixed")


def test_a_release_of_the_first_chart_upgrades(cluster, tmp_path):
    archive = subprocess.run(["git", "archive", FIRST_CHART, CHART], cwd=ROOT, capture_output=True, check=True)
    subprocess.run(["tar", "-x"], input=archive.stdout, cwd=tmp_path, check=True)
    cluster.helm("install", "old", tmp_path / CHART, *VALUES)
    for values in (["--reuse-values"], VALUES):
        cluster.helm("upgrade", "old", ROOT / CHART, *values)
        assert cluster.policy("old") == "OrderedReady"
        relay = cluster.call("apis/apps/v1/namespaces/default/deployments/old-relay")["spec"]["template"]["spec"]
        assert relay["containers"][0]["lifecycle"]["preStop"]["exec"]["command"] == ["sleep", "10"]
    cluster.helm("rollback", "old", "1")

    jobs = "apis/apps/v1/namespaces/default/statefulsets"  # The manual's steps for changing the policy follow.
    cluster.call(f"{jobs}/old-sequencer?propagationPolicy=Orphan", "DELETE")
    wait_until(lambda: '"name": "old-sequencer"' not in json.dumps(cluster.call(jobs)), "it is deleted", bound_s=300)
    cluster.helm("upgrade", "old", ROOT / CHART, *VALUES, "--set=podManagementPolicy=Parallel,image.tag=fixed")
    cluster.until_image("old", "fixed")
