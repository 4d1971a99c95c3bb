"""Three brokers and three Spark jobs with delayed links. A link is cut and healed, and a job is killed."""

import json
import subprocess
import sys

import pytest
from federations import checker

from totalorder.demo.sites.deployment import TIMEOUT_S, deployed

pytestmark = [pytest.mark.spark, pytest.mark.long, pytest.mark.timeout(3_000)]
SITES = ("eu", "us", "ap")


def command(*words):
    done = subprocess.run(
        [sys.executable, "-m", "totalorder.cli", *words], capture_output=True, text=True, timeout=TIMEOUT_S, check=False
    )
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


def test_subscribers_agree_and_the_audits_hold():
    with deployed([[site] for site in SITES], print) as deployment:
        views = {site: deployment.view(site) for site in SITES}
        chosen = {
            "all": ("eu", "federation", SITES, False),
            "live": ("us", "federation", SITES, True),
            "two": ("ap", "federation", ("us", "ap"), False),
            "local": ("eu", "domain", ("eu",), False),
        }
        readers = deployment.start_readers(
            {
                name: {"federation": views[home].path, "home": home, "kind": kind, "sites": sites, "live": live}
                for name, (home, kind, sites, live) in chosen.items()
            }
        )
        counts, orders = dict.fromkeys(readers, 0), {name: [] for name in readers}

        def phase(number, meanwhile):
            events = [(at / 30, SITES[at % 3], "x") for at in range(90)]
            for name, (_, _, sites, _) in chosen.items():
                counts[name] += 30 * len(sites)
            producer = deployment.publish(events)
            deployment.wait([producer], lambda status: "done" in status, "Publishing")
            deployment.wait([readers["local"]], lambda status: status["count"] == counts["local"], "Local delivery")
            meanwhile()
            for name, found in deployment.collect(readers, counts).items():
                assert sorted(n for n, _ in found) == [n for n in range(90) if SITES[n % 3] in chosen[name][2]]
                orders[name] += [(number, n) for n, _ in found]

        def heal():
            assert readers["all"].status["count"] < counts["all"]
            views["eu"].links["us"].heal()

        phase(1, lambda: None)
        views["eu"].links["us"].cut()
        phase(2, heal)
        deployment.processes.crash(deployment.jobs["ap"])
        phase(3, lambda: deployment.start_jobs("ap"))
        assert checker.disagreements(orders) == []
        for reader in readers.values():
            reader.send(stop=True)
        deployment.processes.dismiss(readers.values(), timeout_s=TIMEOUT_S)
        for job in deployment.jobs.values():
            deployment.processes.crash(job)
        for site in SITES:
            root, servers = deployment.processes.folder / f"lineage-{site}", deployment.brokers[site].bootstrap_servers
            command("lineage", "--domain", site, "-b", servers, "--tables", str(root), "--until-caught-up")
        command("audit", "--tables", str(root))
        *results, last = map(json.loads, command("audit", "--federation", deployment.direct, "--json").splitlines())
        assert [result["verdict"] for result in results] == ["holds"] * 4
        assert results[1]["rows_examined"] == 2 * 270 + 180
        assert (last["without_slice_time"], last["not_checked"]) == (0, [])
        assert set(last["tables_end_ms"]) == set(SITES)
