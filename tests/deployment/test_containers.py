"""The compose file, the Helm chart and the SparkApplications.

No test starts a container. The files are validated, and their commands run as plain processes, with temporary
directories in place of volumes and with loopback ports in place of host names.
"""

import json
import os
import re
import signal
import subprocess
import sys
import time
from contextlib import ExitStack, suppress
from pathlib import Path

import pytest
import typer
import yaml
from debezium import model
from debezium.published import published
from managed.keys import Keys, MutualTlsBroker
from operations.domain import free_port, get, publish, scrape
from operations.programs import program
from waiting import wait_until

from totalorder import RelayReader, Subscriber
from totalorder.cli.app import build_app
from totalorder.config import load_settings
from totalorder.demo.cdc.postgres import Postgres
from totalorder.kafka.kafka_python import clients
from totalorder.local import processes as demo
from totalorder.relay.tokens import generate_keys
from totalorder.sinks.settings import load_lineage_settings

ROOT = Path(__file__).resolve().parents[2]
COMPOSE, CHART = ROOT / "docker" / "compose.yaml", ROOT / "docker" / "helm" / "totalorder"
SERVICES = {name: each for name, each in yaml.safe_load(COMPOSE.read_text())["services"].items() if "build" in each}
VALUES = {
    "kafkaSecret": "kafka-client",
    "podMonitor": {"enabled": True},
    "sequencer": {"keysSecret": "control", "settings": {"topics": ["orders"], "max_events_per_batch": 2_000_000}},
    "lineage": {"enabled": True},
    "relay": {"enabled": True, "keysSecret": "relay"},
}


def parsed(arguments):
    """Returns a command's options. An unknown or invalid one raises an error."""
    command = typer.main.get_command(build_app()).commands[arguments[0]]
    return command.make_context(arguments[0], list(arguments[1:])).params


def test_compose_has_valid_commands_and_settings(monkeypatch):
    (scraped,) = yaml.safe_load((ROOT / "conf" / "prometheus.yml").read_text())["scrape_configs"][0]["static_configs"]
    assert scraped["targets"] == [
        f"{name}:{parsed(each['command'])['metrics_port']}" for name, each in SERVICES.items()
    ]
    for name, load in (("sequencer", load_settings), ("lineage", load_lineage_settings)):
        service = SERVICES[name]
        assert "../conf:/etc/totalorder:ro" in service["volumes"]
        for key, value in service["environment"].items():
            monkeypatch.setenv(key, value)
        settings = load(ROOT / "conf" / Path(parsed(service["command"])["config"]).relative_to("/etc/totalorder"), {})
        found = {key: getattr(settings, key.removeprefix("TOTALORDER_").lower()) for key in service["environment"]}
        assert found == service["environment"]
        assert (ROOT / "docker" / service["build"]["context"] / service["build"]["dockerfile"]).exists()


def test_compose_publishes_ports_on_loopback_only():
    ports = [
        port for each in yaml.safe_load(COMPOSE.read_text())["services"].values() for port in each.get("ports", ())
    ]
    assert len(ports) == 6
    assert all(port.startswith("127.0.0.1:") for port in ports)


def test_compose_starts_live_delivery_while_the_job_is_unhealthy():
    assert (SERVICES["sampler"]["depends_on"], parsed(SERVICES["sampler"]["command"])["wait"]) == ({}, True)
    assert SERVICES["relay"]["depends_on"] == {"sequencer": {"condition": "service_started"}}


def test_the_image_has_the_extras_of_its_commands_and_logins():
    (extras,) = re.findall(r"for e in \((.*?)\)", (ROOT / "docker" / "job.Dockerfile").read_text())
    assert set(re.findall(r"\w+", extras)) >= {"jobs", "spark", "relay", "filter", "msk", "cdc", "registry"}


def test_the_spark_application_has_valid_arguments():
    spec = yaml.safe_load((ROOT / "docker" / "spark-application.yaml").read_text())["spec"]
    flags = parsed(["sequence", *spec["arguments"]])
    assert flags["metrics_port"] == spec["driver"]["ports"][0]["containerPort"]
    assert str(flags["kafka_config"]).startswith(f"{spec['executor']['secrets'][0]['path']}/")
    settings = load_settings(None, {key: value for key, value in flags.items() if value and key != "kafka_config"})
    assert settings.topics == ("orders", "payments")


def test_the_lineage_application_has_valid_arguments_and_the_sequencers_image():
    files = (ROOT / "docker" / f"spark-{name}.yaml" for name in ("application", "lineage"))
    sequencer, spec = (yaml.safe_load(file.read_text())["spec"] for file in files)
    assert (spec["image"], spec["sparkVersion"]) == (sequencer["image"], sequencer["sparkVersion"])
    assert f"apache/spark:{spec['sparkVersion']} " in (ROOT / "docker" / "spark.Dockerfile").read_text()

    flags = parsed(["lineage", *spec["arguments"]])
    assert flags["metrics_port"] == spec["driver"]["ports"][0]["containerPort"]
    assert str(flags["kafka_config"]).startswith(f"{spec['executor']['secrets'][0]['path']}/")
    given = {key: value for key, value in flags.items() if value and key != "kafka_config"}
    assert not load_lineage_settings(None, given).is_local


def helm(tmp_path, values, *arguments):
    (tmp_path / "values.yaml").write_text(yaml.safe_dump(values))
    command = [program("helm"), *arguments, CHART, "-f", tmp_path / "values.yaml"]
    return subprocess.run(command, capture_output=True, text=True, check=False)


def rendered(tmp_path, values=VALUES):
    """Returns the chart's pods and settings files by component."""
    objects = list(yaml.safe_load_all(helm(tmp_path, values, "template", "shop").stdout))
    named = [(each["metadata"]["name"].removeprefix("shop-"), each) for each in objects]
    pods = {name: each["spec"]["template"]["spec"] for name, each in named if "template" in each.get("spec", ())}
    return pods, {name: each["data"]["settings.toml"] for name, each in named if each["kind"] == "ConfigMap"}


def objects_of(tmp_path, values, kind):
    """Returns the specs of the chart's objects of one kind, by name."""
    objects = yaml.safe_load_all(helm(tmp_path, values, "template", "shop").stdout)
    return {each["metadata"]["name"]: each["spec"] for each in objects if each["kind"] == kind}


@pytest.mark.may_skip("docker-compose is not on PATH")
@pytest.mark.long
def test_compose_is_valid():
    subprocess.run([program("docker-compose"), "-f", COMPOSE, "config", "--quiet"], check=True)


@pytest.mark.slow
def test_the_chart_is_valid(tmp_path):
    assert helm(tmp_path, VALUES, "lint", "--strict").returncode == 0
    assert "Set sequencer.settings.topics" in helm(tmp_path, {}, "template").stderr
    assert "Set relay.keysSecret" in helm(tmp_path, VALUES | {"relay": {"enabled": True}}, "template").stderr
    pods, files = rendered(tmp_path)
    assert pods.keys() == SERVICES.keys()
    for name, pod in pods.items():
        (container,) = pod["containers"]
        assert parsed(container["args"])["metrics_port"] == container["ports"][0]["containerPort"]
        assert pod["securityContext"]["runAsNonRoot"]
        assert container["resources"]["limits"].keys() == {"cpu", "memory"}
        assert {"startupProbe", "livenessProbe", "readinessProbe"} <= container.keys()
        secrets = {volume["secret"]["secretName"] for volume in pod["volumes"] if "secret" in volume}
        assert ("control" in secrets, "kafka-client" in secrets) == (name == "sequencer", True)
        assert {mount["name"] for mount in container["volumeMounts"]} - {"data"} == {v["name"] for v in pod["volumes"]}
    (tmp_path / "settings.toml").write_text(files["sequencer"])
    assert load_settings(tmp_path / "settings.toml").max_events_per_batch == 2_000_000


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "relay", "trigger"),
    [
        ({}, {}, "auto"),
        ({"trigger_ms": 0}, {}, 0),
        ({}, {"enabled": True}, 0),
        ({}, {"enabled": True, "args": ["--live"]}, "auto"),
    ],
)
def test_the_charts_trigger_is_auto_unless_it_is_set_or_a_relay_waits_for_stamps(tmp_path, settings, relay, trigger):
    values = {"sequencer": {"settings": {"topics": ["orders"], **settings}}, "relay": {"public": True, **relay}}
    (tmp_path / "settings.toml").write_text(rendered(tmp_path, values)[1]["sequencer"])
    assert load_settings(tmp_path / "settings.toml").trigger_ms == trigger


@pytest.mark.slow
def test_the_chart_passes_an_account_and_variables_and_delays_the_stop_of_relays(tmp_path):
    region, own, secret = {"name": "AWS_REGION", "value": "eu-west-1"}, {"name": "A", "value": "b"}, {"secretRef": {}}
    account = {"create": True, "annotations": {"eks.amazonaws.com/role-arn": "role"}}
    values = VALUES | {"serviceAccount": account, "env": [region], "envFrom": [secret]}
    values["lineage"] = {"enabled": True, "env": [own], "serviceAccountName": "tables"}
    objects = yaml.safe_load_all(helm(tmp_path, values, "template", "shop").stdout)
    (created,) = (each["metadata"] for each in objects if each["kind"] == "ServiceAccount")
    assert created == {"name": "shop-totalorder", "annotations": account["annotations"]}
    for name, pod in rendered(tmp_path, values)[0].items():
        (container,) = pod["containers"]
        assert pod["serviceAccountName"] == ("tables" if name == "lineage" else "shop-totalorder")
        assert (container["env"], container["envFrom"]) == ([region, own] if name == "lineage" else [region], [secret])
        pause = {"preStop": {"exec": {"command": ["sleep", "10"]}}}
        expected = (pause, 70) if name == "relay" else (None, 60)
        assert (container.get("lifecycle"), pod["terminationGracePeriodSeconds"]) == expected


@pytest.mark.slow
def test_the_chart_runs_each_export_with_standbys(tmp_path):
    billing = {"to": "billing.events", "topics": ["orders", "payments"], "toKafkaSecret": "far", "keysSecret": "key"}
    values = VALUES | {"exports": {"billing": billing, "all": {"to": "all", "pattern": "shop-.*", "replicas": 1}}}
    assert helm(tmp_path, values, "lint", "--strict").returncode == 0
    pods = rendered(tmp_path, values)[0]
    flags = {name: parsed(pods[f"export-{name}"]["containers"][0]["args"]) for name in values["exports"]}
    assert [(each["id"], each["to"], each["standby"]) for each in flags.values()] == [
        ("billing", "billing.events", True),
        ("all", "all", True),
    ]
    assert (list(flags["billing"]["topics"]), flags["all"]["pattern"]) == (billing["topics"], "shop-.*")
    mounts = {mount["mountPath"] for mount in pods["export-billing"]["containers"][0]["volumeMounts"]}
    assert {str(Path(flags["billing"][name]).parent) for name in ("to_kafka_config", "control_key_file")} <= mounts
    assert "Set exports.x.to" in helm(tmp_path, VALUES | {"exports": {"x": {"topics": ["a"]}}}, "template").stderr


@pytest.mark.slow
@pytest.mark.parametrize(("given", "seconds"), [(None, 30), (0, 0), (90, 90)])
def test_a_rollout_keeps_the_old_pods_until_the_new_ones_have_started_and_stayed_up(tmp_path, given, seconds):
    """None removes the value, as `helm upgrade --reuse-values` does for a release of an older chart."""
    values = VALUES | {
        "minReadySeconds": given,
        "exports": {"billing": {"to": "billing.events", "topics": ["orders"]}},
        "cdcReplicas": {"reports": {"prefix": "shop", "to": "postgresql://replica@reports-db/shop"}},
    }
    deployments = objects_of(tmp_path, values, "Deployment")
    assert {spec.get("minReadySeconds") for spec in deployments.values()} == {seconds}
    for name in ("shop-export-billing", "shop-cdc-reports"):
        (container,) = deployments[name]["template"]["spec"]["containers"]
        assert container["readinessProbe"]["httpGet"]["path"] == "/healthz?started"
        assert container["livenessProbe"]["httpGet"]["path"] == "/healthz"


@pytest.mark.slow
def test_the_chart_runs_a_region_of_a_federation(tmp_path):
    bank = {"to": "bank.ordered", "topics": ["deposits"], "federated": True, "federationSecret": "own"}
    exports = {"exports": {"bank-eu": bank, "local": {"to": "local", "topics": ["orders"]}}}
    values = VALUES | exports | {"federation": {"secret": "sites", "site": "eu"}, "repair": {"enabled": True}}
    assert helm(tmp_path, values, "lint", "--strict").returncode == 0

    pods = rendered(tmp_path, values)[0]
    secrets = {
        name: volume["secret"]["secretName"]
        for name, pod in pods.items()
        for volume in pod["volumes"]
        if volume["name"] == "federation"
    }
    assert secrets == {"sequencer": "sites", "sampler": "sites", "export-bank-eu": "own"}
    for name, pod in pods.items():
        (container,) = pod["containers"]
        assert any(word.startswith("--federation=") for word in container["args"]) == (name in secrets)
    for name in secrets:
        (container,) = pods[name]["containers"]
        flags = parsed(container["args"])
        assert flags["home" if name == "export-bank-eu" else "site"] == "eu"
        assert str(Path(flags["federation"]).parent) in {mount["mountPath"] for mount in container["volumeMounts"]}

    arguments = pods["export-bank-eu"]["containers"][0]["args"]
    assert {"--standby", "--bootstrap-servers=kafka:9092"} <= set(arguments)
    assert not any(word.startswith("--domain") for word in arguments)
    assert objects_of(tmp_path, values, "Deployment")["shop-export-bank-eu"]["replicas"] == 2
    for wrong, text in (
        (VALUES | exports, "because exports.bank-eu is federated"),
        (VALUES | {"federation": {"secret": "sites"}}, "Set both federation.secret and federation.site"),
        (values | {"exports": {"x": {"to": "x", "pattern": ".*", "federated": True}}}, "A federated export needs"),
    ):
        assert text in helm(tmp_path, wrong, "template").stderr


@pytest.mark.slow
def test_the_chart_keeps_samplers_off_the_sequencers_node(tmp_path):
    def rules(sampler):
        return rendered(tmp_path, VALUES | {"sampler": sampler})[0]["sampler"]["affinity"]["podAntiAffinity"]

    selector = objects_of(tmp_path, VALUES, "StatefulSet")["shop-sequencer"]["selector"]
    term = {"topologyKey": "kubernetes.io/hostname", "labelSelector": selector}
    preferred = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 100, "podAffinityTerm": term}]}
    assert rules({}) == rules({"antiAffinity": None}) == preferred
    assert rules({"antiAffinity": "required"}) == {"requiredDuringSchedulingIgnoredDuringExecution": [term]}
    assert "preferred or required" in helm(tmp_path, VALUES | {"sampler": {"antiAffinity": "x"}}, "template").stderr


@pytest.mark.slow
def test_the_charts_repair_stops_the_sequencer_and_takes_its_volumes(tmp_path):
    def replicas(values):
        return {name: spec["replicas"] for name, spec in objects_of(tmp_path, values, "StatefulSet").items()}

    for unused in ({}, {"repair": None}):
        assert objects_of(tmp_path, VALUES | unused, "Job") == {}
        assert replicas(VALUES | unused) == {"shop-sequencer": 1, "shop-lineage": 1}

    names, sequencer = set(), rendered(tmp_path)[0]["sequencer"]
    claim = {"name": "data", "persistentVolumeClaim": {"claimName": "data-shop-sequencer-0"}}
    command = typer.main.get_command(build_app()).commands["topics"].commands["repair"]
    for accept in (False, True):
        values = VALUES | {"repair": {"enabled": True, "accept": accept, "args": ["orders", "--partition=0"]}}
        values["sequencer"] = VALUES["sequencer"] | {"args": ["--verbose"]}
        assert helm(tmp_path, values, "lint", "--strict").returncode == 0
        assert replicas(values) == {"shop-sequencer": 0, "shop-lineage": 1}
        ((name, job),) = objects_of(tmp_path, values, "Job").items()
        names.add(name)

        pod = job["template"]["spec"]
        (container,) = pod["containers"]
        flags = command.make_context("repair", container["args"][2:]).params
        assert (flags["topic"], flags["partition"], flags["check"]) == ("orders", 0, not accept)
        for flag in ("config", "domain", "bootstrap_servers", "kafka_config", "control_key_file"):
            assert flags[flag] == parsed(sequencer["containers"][0]["args"])[flag]
        assert sorted(pod["volumes"], key=str) == sorted([*sequencer["volumes"], claim], key=str)
        assert container["volumeMounts"] == sequencer["containers"][0]["volumeMounts"]
        assert (pod["restartPolicy"], "livenessProbe" in container) == ("Never", False)
    assert len(names) == 2


@pytest.mark.long
def test_rendering_without_a_cluster_leaves_the_immutable_policy_alone(tmp_path):
    assert "podManagementPolicy" not in helm(tmp_path, VALUES, "template").stdout
    chosen = helm(tmp_path, VALUES | {"podManagementPolicy": "Parallel"}, "template").stdout
    assert chosen.count("podManagementPolicy: Parallel") == 2
    assert "Parallel or OrderedReady" in helm(tmp_path, VALUES | {"podManagementPolicy": "x"}, "template").stderr


class Processes(ExitStack):
    """Runs the commands of containers. `ports` has the metrics port of each."""

    def __init__(self, folder, servers, paths):
        super().__init__()
        self.ports, self.running, self.relay_port = {}, {}, free_port()
        self._folder, self._servers, self._paths = folder, servers, paths

    def spawn(self, name, command, environment=()):
        log = self.enter_context((self._folder / f"{name}.log").open("w"))
        process = subprocess.Popen(
            command, env=os.environ | dict(environment), stdout=log, stderr=log, start_new_session=True
        )
        self.running[name] = self.enter_context(process)
        self.callback(self.kill, name)

    def kill(self, name):
        with suppress(ProcessLookupError):
            os.killpg(self.running[name].pid, signal.SIGKILL)

    def start(self, name, arguments, environment):
        self.ports[name] = free_port()
        changes = {"0.0.0.0": "127.0.0.1", "=9464": f"={self.ports[name]}", ":8470": f":{self.relay_port}"}

        def local(text):
            for old, new in (changes | self._paths).items():
                text = text.replace(old, str(new).format(name=name))
            return re.sub(r"kafka[-\w:,]*:\d+$", self._servers, text)

        command = [sys.executable, "-m", "totalorder.cli", *map(local, arguments)]
        self.spawn(name, command, {key: local(value) for key, value in environment.items()})

    def until(self, what, condition):
        def holds():
            time.sleep(1)
            return condition()

        wait_until(holds, f"{what}; the logs are in {self._folder}", bound_s=900)

    def until_ready(self, *names):
        def is_ready():
            for name in names:
                assert self.running[name].poll() is None, (self._folder / f"{name}.log").read_text()
            return all(get(self.ports[name], "/readyz")[0] == 200 for name in names)

        self.until(f"{names} are ready", is_ready)


@pytest.mark.long
@pytest.mark.broker
def test_the_charts_replica_runs_with_a_standby(broker, kafka_admin, unique_name, tmp_path):
    name = unique_name("chart")
    with ExitStack() as stack:
        postgres = stack.enter_context(Postgres(stack.enter_context(demo.Processes("totalorder.demo.cdc.worker"))))
        postgres.create("shop", "CREATE TABLE parent (id int PRIMARY KEY, n int, large text)")
        url = postgres.url("shop")
        replica = {"prefix": name, "to": url.replace(f":{postgres.password}@", "@"), "passwordSecret": "db"}
        replica |= {"keysSecret": "key", "args": ["--table=parent"]}
        for wrong, message in (({"to": url}, "Remove the password"), ({"to": "sqlite:///a"}, "PostgreSQL URL")):
            assert message in helm(tmp_path, VALUES | {"cdcReplicas": {"x": replica | wrong}}, "template").stderr
        values = VALUES | {"domain": name, "cdcReplicas": {"reports": replica}}
        assert helm(tmp_path, values, "lint", "--strict").returncode == 0
        (container,) = rendered(tmp_path, values)[0]["cdc-reports"]["containers"]
        (variable,) = container["env"]
        assert variable["valueFrom"] == {"secretKeyRef": {"name": "db", "key": "password"}}

        (tmp_path / "client.properties").write_text("security.protocol=PLAINTEXT\n")
        (tmp_path / "control-key").write_text("k" * 32)
        paths = {each["mountPath"]: tmp_path for each in container["volumeMounts"] if each.get("readOnly")}
        source = stack.enter_context(published(broker, kafka_admin, name))
        source.send(source.connector.snapshot(source.commits, 0) + source.records(*range(1, 31)))
        processes = stack.enter_context(Processes(tmp_path, broker.bootstrap_servers, paths))
        processes.start("active", container["args"], {variable["name"]: postgres.password})
        processes.until_ready("active")
        processes.start("standby", container["args"], {variable["name"]: postgres.password})
        probe = container["readinessProbe"]["httpGet"]["path"]
        processes.until("the standby's probe passes", lambda: get(processes.ports["standby"], probe)[0] == 200)
        processes.running["active"].terminate()
        processes.until_ready("standby")
        rows = sorted(tuple(row.values()) for row in source.commits[-1].state[model.PARENT])
        processes.until("the rows arrive", lambda: postgres.sql("shop", "SELECT * FROM parent ORDER BY id") == rows)


@pytest.fixture
def keys(tmp_path):
    return Keys(tmp_path)


@pytest.fixture
def own_broker(keys):
    """A broker of its own, because the example settings take every topic."""
    with MutualTlsBroker(keys) as broker:
        with clients.admin(broker.bootstrap_servers) as admin:
            admin.create_topics({"orders": {"num_partitions": 1}})
        yield broker


@pytest.fixture
def servers(own_broker):
    return own_broker.bootstrap_servers


@pytest.mark.may_skip("prometheus is not on PATH")
@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(2400)
def test_composes_processes_run_and_prometheus_notices_a_killed_job(servers, tmp_path):
    prometheus, port = program("prometheus"), free_port()
    paths = {"/etc/totalorder": ROOT / "conf", "/checkpoints": tmp_path / "checkpoints", "/tables": tmp_path / "tables"}

    def firing():
        alerts = json.loads(get(port, "/api/v1/alerts")[1])["data"]["alerts"]
        return {alert["labels"]["alertname"] for alert in alerts if alert["state"] == "firing"}

    def queried(query):
        code, body = get(port, f"/api/v1/query?query={query}")
        return [float(each["value"][1]) for each in json.loads(body)["data"]["result"]] if code == 200 else []

    with Processes(tmp_path, servers, paths) as processes:
        for names in (["status", "sequencer"], ["sampler", "lineage", "relay"]):
            for name in names:
                processes.start(name, SERVICES[name]["command"], SERVICES[name]["environment"])
            processes.until_ready(*names)
        config = (ROOT / "conf" / "prometheus.yml").read_text().replace("alerts.yml", str(ROOT / "conf" / "alerts.yml"))
        config = re.sub(r"(\w+):9464", lambda found: f"127.0.0.1:{processes.ports[found[1]]}", config)
        (tmp_path / "prometheus.yml").write_text(config)
        flags = [f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/series"]
        processes.spawn("prometheus", [prometheus, *flags, f"--web.listen-address=127.0.0.1:{port}"])
        with (
            Subscriber(["orders"], id="me", domain="totalorder", bootstrap_servers=servers, start_timeout_s=600) as me,
            RelayReader(["orders"], relays=[f"ws://127.0.0.1:{processes.relay_port}"]) as reader,
        ):
            publish(servers, "orders", 1)
            me.ack(me.poll(300))
            assert reader.poll(300).value == b"0"
        counted = ("sequencer_events_total", "sequencer_grants_total", "relay_events_total")
        processes.until("the counts", lambda: all(queried(f"totalorder_{name}") == [1] for name in counted))
        processes.until("lineage has measured its lag", lambda: queried("totalorder_lineage_lag_records"))
        processes.until("a quiet topic raises no alert", lambda: queried("sum(up)") == [5] and not firing())

        processes.kill("sequencer")
        killed_at = time.monotonic()
        processes.until("the alert fires", lambda: "TotalorderJobDown" in firing())
        print(f"The alert fired after {time.monotonic() - killed_at:.0f} s.")  # noqa: T201
        processes.until("the subscription by stamps raises the second", lambda: "TotalorderDeliveryStopped" in firing())
        assert not firing() & {"TotalorderBrokerDown", "TotalorderTransactionOpen", "TotalorderSubscriberSlow"}
        assert scrape(processes.ports["sampler"])["totalorder_sampler_active"] == 1

        assert "TotalorderProcessDown" not in firing(), "live delivery continues"
        processes.kill("sampler")
        processes.until("the third alert fires", lambda: "TotalorderProcessDown" in firing())


@pytest.mark.long
@pytest.mark.spark
@pytest.mark.timeout(2400)
def test_the_charts_processes_run(own_broker, servers, keys, tmp_path):
    """They log in with a PKCS#1 key, as from cert-manager. Spark's event log has the queries' options."""
    (tmp_path / "events").mkdir()
    spark = {"spark.eventLog.enabled": "true", "spark.eventLog.compress": "false"}
    spark["spark.eventLog.dir"] = str(tmp_path / "events")
    values = VALUES | {"lineage": {"enabled": True, "settings": {"spark": spark}}}
    values["sequencer"] = VALUES["sequencer"] | {"settings": VALUES["sequencer"]["settings"] | {"spark": spark}}
    pods, files = rendered(tmp_path, values)
    for name, text in files.items():
        (tmp_path / f"{name}.toml").write_text(text.replace('"/data/', f'"{tmp_path}/'))
    (tmp_path / "client.properties").write_text("".join(f"{k}={v}\n" for k, v in keys.forms["PKCS#1"].items()))
    (tmp_path / "control-keys").write_text("k" * 32)
    generate_keys(tmp_path / "private.pem", tmp_path / "keys.json")
    paths = {"/etc/totalorder/settings/settings": f"{tmp_path}/{{name}}", "/etc/totalorder/kafka": tmp_path}
    with Processes(tmp_path, own_broker.tls, paths | {"/etc/totalorder/keys": tmp_path}) as processes:
        for names in (["status", "sequencer"], ["sampler", "lineage", "relay"]):
            for name in names:
                processes.start(name, pods[name]["containers"][0]["args"], {})
            processes.until_ready(*names)
        assert [get(port, "/healthz")[0] for port in processes.ports.values()] == [200] * 5
        arguments = {"id": "me", "domain": "totalorder", "bootstrap_servers": servers, "start_timeout_s": 600}
        Subscriber(["orders"], control_key="k" * 32, **arguments).close()
        end = [sys.executable, "-m", "totalorder.cli", "subscriptions", "end", "me", "-b", servers, "--timeout=300"]
        assert "--control-key-file" in subprocess.run(end, capture_output=True, text=True, check=False).stderr
        subprocess.run([*end, f"--control-key-file={tmp_path}/control-keys"], check=True)
        port = processes.ports["sequencer"]
        processes.until("the rejection is counted", lambda: scrape(port)["totalorder_sequencer_rejections_total"] == 1)
        port = processes.ports["lineage"]
        processes.until("lineage has read Kafka", lambda: "totalorder_lineage_lag_records" in scrape(port))
        for name in ("sequencer", "lineage"):
            processes.running[name].terminate()
            assert processes.running[name].wait(300) == 0
    logs = "".join(path.read_text() for path in (*tmp_path.glob("*.log"), *tmp_path.glob("events/*/events*")))
    assert "SparkListenerSQLExecutionStart" in logs
    assert keys.text("rsa.key").splitlines()[3] not in logs
