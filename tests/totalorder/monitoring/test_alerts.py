"""The alert rules and the dashboard's queries, with promtool."""

import json
import re
import subprocess
from pathlib import Path

import pytest
import yaml
from operations.programs import program

CONF = Path(__file__).resolve().parents[3] / "conf"
(GROUP,) = yaml.safe_load((CONF / "alerts.yml").read_text())["groups"]
JOB_DOWN = {'totalorder_domain_problem{kind="job_down"}': (0, "1x20")}
LIVE_ONLY = JOB_DOWN | {
    'totalorder_domain_delivery{state="live_only"}': (0, "1x20"),
    "totalorder_domain_waiting_subscriptions": (0, "0x20"),
    'up{job="totalorder",instance="job"}': (1, "0x20"),
    'totalorder_info{component="sequencer",instance="job"}': (1, "stale"),
    'totalorder_subscriber_wait_seconds{id="a",waits_for="stamps"}': (1, "100+60x20"),
    'totalorder_subscriber_stalled{id="a"}': (0, "1x20"),
    'totalorder_subscriber_live_total{id="a"}': (0, "0+9x20"),
}
# For each alert: series with their values while all is well, and their values for the 20 minutes after that.
CASES = {
    "JobDown": LIVE_ONLY,
    "DeliveryStopped": JOB_DOWN | {'totalorder_domain_delivery{state="live_only"}': (0, "0x20")},
    "OutageLimitNear": {'totalorder_domain_outage_left_seconds{limit="lease"}': (3700, "3700-60x20")},
    "BrokerDown": {'totalorder_domain_problem{kind="broker_down"}': (0, "1x20")},
    "TransactionOpen": {'totalorder_domain_problem{kind="transaction_open"}': (0, "1x20")},
    "UnreadEventsDeleted": {'totalorder_domain_problem{kind="events_lost"}': (0, "1x20")},
    "SubscriberSlow": {'totalorder_subscription_slow{id="a"}': (0, "1x20")},
    "EventsParked": {'totalorder_subscription_parked_events{id="a"}': ("_", "1x20")},
    "DeadLettersUnread": {"totalorder_domain_unread_dead_letter_topics": (0, "1x20")},
    "FederationIdSlow": {
        'totalorder_federation_id_slow{federation="bank",id="bank-eu"}': (0, "1x20"),
        'totalorder_federation_id_waiting{federation="bank",id="bank-eu",site="us"}': (0, "0x20"),
    },
    "SiteBehind": {
        'totalorder_federation_id_slow{federation="bank",id="bank-eu"}': (0, "0x20"),
        'totalorder_federation_id_waiting{federation="bank",id="bank-eu",site="ap"}': (0, "stale"),
        'totalorder_federation_id_waiting{federation="bank",id="bank-eu",site="us"}': ("_", "1x20"),
    },
    "JobBehind": {'totalorder_domain_problem{kind="job_behind"}': (0, "1x20")},
    "ProcessDown": {'up{job="totalorder"}': (1, "0x20"), 'up{job="other"}': (0, "0x20")},
    "ProcessMissing": {
        'totalorder_info{component="lineage"}': (1, "stale"),
        'totalorder_info{component="relay",pod="replaced"}': (1, "stale"),
        'totalorder_info{component="relay",pod="new"}': ("_", "1x20"),
    },
    "PodPending": {
        'kube_pod_status_phase{phase="Pending",namespace="shop",pod="shop-sequencer-0"}': ("_", "1x20"),
        'kube_pod_status_phase{phase="Pending",namespace="shop",pod="shop-lineage-0"}': (0, "0x20"),
        'kube_pod_status_phase{phase="Pending",namespace="shop",pod="database-0"}': (1, "1x20"),
        'kube_pod_status_phase{phase="Pending",namespace="other",pod="mail-relay-0"}': (1, "1x20"),
    },
    "NotReady": {'totalorder_ready{component="relay"}': (1, "0x20")},
    "DomainUnobserved": {
        'totalorder_domain_observed{instance="a"}': (1, "0x20"),
        'totalorder_domain_observed{instance="b"}': (0, "0x20"),
    },
    "EventsLost": {"totalorder_sequencer_losses_total": (3, "4x20")},
    "SamplesFarApart": {"totalorder_sequencer_sample_period_seconds": (0.3, "3x20")},
    "RequestsRejected": {"totalorder_sequencer_rejections_total": (100, "100+5x20")},
    "FrequentTakeovers": {'totalorder_subscription_generation{id="a"}': (100, "100+5x20")},
    "SubscriberStalled": {
        'totalorder_subscriber_wait_seconds{id="a",waits_for="stamps"}': (100, "100x20"),
        'totalorder_subscriber_stalled{id="a"}': (0, "1x20"),
    },
    "HandlerStuck": {'totalorder_subscriber_oldest_unfinished_seconds{id="a"}': (90, "150+60x20")},
    "SubscriberNotPolling": {'totalorder_subscriber_poll_age_seconds{id="a"}': (1, "1+60x20")},
    "LineageBehind": {"totalorder_lineage_lag_seconds": (60, "1000x20")},
    "AuditViolated": {'totalorder_audit_violations{audit="gaps"}': (0, "2x20")},
    "ReplicasDiffer": {
        'totalorder_audit_differing_events{service="ledger"}': (0, "3x20"),
        'totalorder_audit_violations{audit="replicas"}': (0, "1x20"),
    },
    "ReplicaDiverged": {'totalorder_subscription_service_state{id="a",state="differs"}': (0, "1x20")},
    "ReplicaHeld": {'totalorder_subscription_service_state{id="a",state="held"}': (0, "1x20")},
    "ReplicaWaiting": {'totalorder_subscription_service_state{id="a",state="waiting"}': (0, "1x20")},
    "EventsKept": {
        'totalorder_subscription_kept_events{id="a"}': (0, "2x20"),
        'totalorder_subscription_service_state{id="a",state="serving"}': (1, "1x20"),
        # A replica that is held, or waits, for under two minutes.
        'totalorder_subscription_service_state{id="b",state="held"}': (0, "0x8 1x1 0x9"),
        'totalorder_subscription_service_state{id="c",state="waiting"}': (0, "0x8 1x1 0x9"),
    },
    "ProofBehind": {"totalorder_audit_proof_age_seconds": (60, "1000x20")},
    "RelayLagging": {"totalorder_relay_lag_seconds": (5, "60x20")},
    "RelayFilling": {"totalorder_relay_unconfirmed_ratio": (0.1, "0.6x20")},
    "EdgeJournalFilling": {
        "totalorder_edge_journal_bytes": (90, "90x20"),
        "totalorder_edge_journal_limit_bytes": (100, "100x20"),
        "totalorder_edge_uplink_backlog_events": (0, "500x20"),
    },
}
UP = 'up{job="totalorder",namespace="shop"}'
MORE_CASES = [
    ("DeliveryStopped", JOB_DOWN),  # an exporter of an earlier release
    ("DeliveryStopped", LIVE_ONLY | {"totalorder_domain_waiting_subscriptions": (0, "1x20")}),
    ("SubscriberStalled", LIVE_ONLY | {'totalorder_subscriber_live_total{id="a"}': (0, "9x20")}),
    ("ProcessDown", LIVE_ONLY | {'up{job="totalorder",instance="relay"}': (1, "0x20")}),
    ("ProcessMissing", {'totalorder_info{component="sequencer"}': (1, "stale")}),
    ("EventsLost", {'totalorder_subscriber_losses_total{id="skipped-before-the-first-scrape"}': ("_", "9x20")}),
    ("EventsLost", {"totalorder_sequencer_losses_total": ("_", "1x20")}),
    ("FrequentTakeovers", {'totalorder_federation_id_generation{federation="bank",id="a"}': (100, "100+5x20")}),
    (
        "NotReady",
        {
            'totalorder_ready{component="export",id="a",instance="active"}': (1, "0x20"),
            'totalorder_ready{component="export",id="a",instance="standby"}': (0, "stale"),
            'totalorder_ready{component="export",id="b",instance="active"}': (1, "1x20"),
        },
    ),
    (
        "PodPending",
        {'kube_pod_status_phase{phase="Pending",namespace="shop",pod="eu-export-bank-eu-5d8-x2"}': ("_", "1x20")},
    ),
    ("ReplicaDiverged", {'totalorder_subscriber_service_state{id="a",state="differs"}': (0, "0x9 1x9")}),  # at once
    ("ReplicaHeld", {'totalorder_subscriber_service_state{id="a",state="held"}': (0, "1x20")}),
    ("ReplicaWaiting", {'totalorder_subscriber_service_state{id="a",state="waiting"}': (0, "1x20")}),
    ("EventsKept", {'totalorder_subscriber_kept_events{id="a"}': (0, "2x20")}),
    ("ProcessMissing", {UP: (1, "stale")}),
    ("SubscriberSlow", LIVE_ONLY | CASES["SubscriberSlow"]),
    ("SamplesFarApart", LIVE_ONLY | {"totalorder_sampler_silent_partitions": ("_", "2x20")}),
]


def promtool(*arguments):
    done = subprocess.run([program("promtool"), *arguments], capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


def test_every_alert_has_a_case():
    assert [f"Totalorder{name}" for name in CASES] == [rule["alert"] for rule in GROUP["rules"]]


@pytest.mark.slow
def test_each_alert_fires_for_its_cause_alone(tmp_path):
    firing = 'count by (alertname) (ALERTS{alertstate="firing"})'
    tests = [
        {
            "name": name,
            "interval": "1m",
            "input_series": [
                {"series": each, "values": f"{f'{well} ' * 20}{then}"}
                for each, (well, then) in ({UP: (1, "1x20")} | series).items()
            ],
            "promql_expr_test": [
                {"expr": firing, "eval_time": "19m", "exp_samples": []},
                {
                    "expr": firing,
                    "eval_time": "30m",
                    "exp_samples": [
                        {"labels": f'{{alertname="Totalorder{each}"}}', "value": 1}
                        for each in ({name, "JobDown"} if JOB_DOWN.keys() <= series.keys() else {name})
                    ],
                },
            ],
        }
        for name, series in [*CASES.items(), *MORE_CASES]
    ]
    (tmp_path / "tests.yml").write_text(yaml.safe_dump({"rule_files": [str(CONF / "alerts.yml")], "tests": tests}))
    promtool("check", "config", CONF / "prometheus.yml")
    promtool("test", "rules", tmp_path / "tests.yml")


@pytest.mark.slow
def test_the_dashboards_queries_are_valid(tmp_path):
    panels = json.loads((CONF / "grafana-dashboard.json").read_text())["panels"]
    queries = [re.sub(r"\$__rate_interval", "1m", target["expr"]) for panel in panels for target in panel["targets"]]
    rules = [{"record": f"query_{number}", "expr": query} for number, query in enumerate(queries)]
    (tmp_path / "rules.yml").write_text(yaml.safe_dump({"groups": [{"name": "dashboard", "rules": rules}]}))
    promtool("check", "rules", tmp_path / "rules.yml")
