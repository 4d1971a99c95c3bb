"""The demo's auditor reports the audit results and any subscribers that it could not check."""

import json
from dataclasses import asdict

from totalorder.demo.proof import Audited, Proof, judged
from totalorder.sinks.audit.auditor import Result, parse_audit

AUDIT = parse_audit("mine", "SELECT 1")
HOLDS = Result(
    audit=AUDIT, title="A title", verdict="holds", rows_examined=7, seconds=0.123, columns=(), rows=(), more=False
)


def said(*results: Result, not_judged: tuple[str, ...] = ()) -> Proof:
    """Returns the proof as the demo receives it, through JSON."""
    audits = [asdict(audit) for audit in judged(results, not_judged)]
    return Proof.of(json.loads(json.dumps({"events": 3, "deliveries": 5, "audits": audits})))


def test_audit_results_round_trip() -> None:
    (told,) = said(HOLDS).audits
    assert told == Audited(title="A title", verdict="holds", rows_examined=7, seconds=0.12, rows=())
    assert said(HOLDS).violated == ()


def test_a_subscriber_without_receipts_breaks_the_proof_and_is_named() -> None:
    (mute,) = said(HOLDS, not_judged=("board-jfk",)).violated
    assert mute.title == "not checked (no receipts): board-jfk"
