"""A domain that accepts only signed requests, as its subscribers see it."""

import pytest
from sim.recovery import recover
from sim.small_domain import Simulation, take

from totalorder.errors import Rejected, SettingsError, SubscriptionEnded
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Renew, Request, Subscribe, Unsubscribe, encode_request, parse_request
from totalorder.sequencer.wire.key_pairs import SecretKey
from totalorder.sequencer.wire.signing import Signatures, Signer, key_of
from totalorder.subscriber import Subscriber
from totalorder.subscriber.options import Options

KEY = "k" * 40
OWN = key_of(KEY, domain="d", signer="s")
PAIR = SecretKey(id="s", raw=b"p" * 32)


def signed_sim() -> Simulation:
    sim = Simulation()
    sim.sequencer.signatures = Signatures(keys=(KEY, PAIR.public.line), domain="d")
    return sim


@pytest.mark.parametrize("key", [KEY, OWN, PAIR.line, f"{PAIR.line}\n# as in its file\n"])
def test_subscriber_with_a_key_works_normally(key: str) -> None:
    """The subscriber subscribes, renews, changes topics, is taken over and unsubscribes."""
    sim = signed_sim()
    first = sim.subscriber("a", control_key=key, lease_s=60)
    sim.publish("a")
    assert [event.value for event in take(first, 1)] == [b"a1"]
    for _ in range(5):
        first.poll(40)
    first.subscribe(["a", "b"])
    sim.publish("b")
    assert [event.value for event in take(first, 1)] == [b"b2"]
    second = sim.subscriber("b", control_key=key)
    sim.publish("b")
    assert [event.value for event in take(second, 1)] == [b"b3"]
    second.unsubscribe()
    assert second.poll(1) is None


def test_missing_or_wrong_key_is_reported() -> None:
    sim = signed_sim()
    with pytest.raises(Rejected, match=r"not signed with the control key of this id \(control_key\)"):
        sim.subscriber("a")
    with pytest.raises(Rejected, match=r"not signed.*your public key"):
        sim.subscriber("a", control_key="x" * 40)
    with pytest.raises(SettingsError, match=r"control_key belongs to id 's', but .* needs the key of id 't'"):
        sim.subscriber("a", id="t", control_key=OWN)
    with pytest.raises(SettingsError, match="neither"):
        sim.subscriber("a", control_key="s:7")


def test_another_tenant_cannot_end_the_subscription() -> None:
    sim = signed_sim()
    first = sim.subscriber("a", control_key=OWN)
    end = Unsubscribe(id="s", generation=2, nonce="evil")
    sim.kafka.append(Partition("d.control", 0), value=encode_request(end), timestamp_ms=0)
    theirs = Signer(key="x" * 40, domain="d", signer="s")
    sim.kafka.append(Partition("d.control", 0), value=encode_request(end, theirs), timestamp_ms=0)
    sim.publish("a")
    assert [event.value for event in take(first, 1)] == [b"a1"]


def another_tenant_holds(sim: Simulation, *topics: str) -> str:
    """Subscribe another tenant with its own id and key but the public nonce of id s. Returns that nonce."""
    (nonce,) = {answer.nonce for answer in sim.sequencer.answers if answer.id == "s"}
    another_tenant_requests(sim, Subscribe(id="t", generation=1, nonce=nonce, topics=topics, lease_s=0, stamps_ends={}))
    return nonce


def another_tenant_requests(sim: Simulation, request: Request) -> None:
    theirs = Signer(key=key_of(KEY, domain="d", signer="t"), domain="d", signer="t")
    sim.kafka.append(Partition("d.control", 0), value=encode_request(request, theirs), timestamp_ms=0)


def test_another_tenant_with_the_same_nonce_cannot_choose_the_remaining_topics() -> None:
    sim = signed_sim()
    one = sim.subscriber("ab", control_key=OWN)
    another_tenant_holds(sim, "a", "c")
    assert one.poll(5) is None
    one.unsubscribe(["a"])
    sim.publish("c")
    sim.publish("b")
    assert [event.value for event in take(one, 1)] == [b"b2"]


def test_another_tenant_with_the_same_nonce_cannot_keep_a_topic_out_of_a_pattern() -> None:
    sim = signed_sim()
    sim.publish("c")
    one = Subscriber(pattern="a.*", control_key=OWN, **sim.settings("s", None))
    another_tenant_holds(sim, "a", "a2")
    sim.kafka.create("a2", 2)
    sim.sequencer.event_topics.append("a2")
    for _ in range(3):
        sim.publish("c")
        assert one.poll(5) is None
    assert one.topics == ("a", "a2")


def test_another_tenant_with_the_same_nonce_cannot_renew_the_lease() -> None:
    sim = signed_sim()
    one = sim.subscriber("a", control_key=PAIR.line, lease_s=60)
    nonce = another_tenant_holds(sim, "a")
    sim.sequencer.signatures = Signatures(keys=(KEY,), domain="d")
    assert one.poll(30) is None
    another_tenant_requests(sim, Renew(id="t", generation=1, nonce=nonce))
    assert one.poll(1) is None
    sim.sequencer.time_ms += 60_000
    sim.publish("c")
    with pytest.raises(SubscriptionEnded, match="rejected because it was not signed"):
        one.poll(5)


def test_no_key_is_shown() -> None:
    settings = Options(topics=["a"], start="saved", id="s", domain="d", control_key=OWN)
    assert OWN.rpartition(":")[2] not in repr(settings) + repr(settings.signer())


def test_renewal_with_a_revoked_key_reports_the_reason(caplog: pytest.LogCaptureFixture) -> None:
    """The sequencer is running and responding, and poll() is called continuously."""
    sim = signed_sim()
    one = sim.subscriber("a", control_key=PAIR.line, lease_s=60)
    sim.sequencer.signatures = Signatures(keys=(KEY,), domain="d")
    with pytest.raises(SubscriptionEnded, match="rejected because it was not signed"):
        one.poll(120)
    assert "stop when its lease expires: its lease renewal was rejected because it was not signed" in caplog.text
    assert "Check that `totalorder sequence` is running" not in caplog.text


def test_forged_renewal_causes_no_warning(caplog: pytest.LogCaptureFixture) -> None:
    sim = signed_sim()
    one = sim.subscriber("a", control_key=PAIR.line, lease_s=60)
    one.poll(30)
    copied = parse_request(sim.kafka.logs[Partition("d.control", 0)][-1].value or b"")
    assert isinstance(copied, Renew)
    sim.kafka.append(Partition("d.control", 0), value=encode_request(copied), timestamp_ms=0)
    one.poll(30)
    assert "not signed" not in caplog.text


def test_a_recovery_does_not_grant_what_was_refused_before_its_key_was_known() -> None:
    """The tenant tries once before the job has its key, and once after."""
    sim = Simulation()
    sim.sequencer.signatures = Signatures(keys=(KEY,), domain="d")
    with pytest.raises(Rejected):
        sim.subscriber("a", control_key=PAIR.line)
    sim.sequencer.signatures = Signatures(keys=(KEY, PAIR.public.line), domain="d")
    one = sim.subscriber("a", control_key=PAIR.line, lease_s=60)
    for _ in range(3):
        sim.publish("a")
        take(one, 1)
    assert recover(sim.sequencer)  # this compares the recovered state with the lost state
