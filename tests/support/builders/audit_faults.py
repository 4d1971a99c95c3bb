"""Faults to plant in correct tables (audit_tables.py), each with the audit that must find it."""

from collections.abc import Callable
from itertools import pairwise
from typing import Any
from zlib import crc32

from builders.audit_tables import World, honest_world
from models.reference import change, events

OLD, NEW = "id-all-0", "id-all-1"
"""The Kafka ids of the topic that is recreated in the middle of the history."""
Planted = Callable[[World], list[dict[str, Any]]]
"""Tampers with the tables and returns the rows that the audit must report."""


def received_by(world: World, subscriber: str) -> list[dict[str, Any]]:
    """Return a subscriber's first deliveries of each event, in delivery order."""
    own = [row for row in world["deliveries"] if row["subscriber"] == subscriber and row["tag"] is None]
    return sorted(own, key=lambda row: (row["generation"], row["delivery_index"]))


def swapped_pair(world: World) -> list[dict[str, Any]]:
    both = {(row["subscriber"], row["g"]) for row in world["deliveries"]}
    mine = received_by(world, "r")
    for one, other in pairwise(mine):
        sharing = [s for s in "stuv" if {(s, one["g"]), (s, other["g"])} <= both]
        if sharing and one["nonce"] == other["nonce"]:
            one["delivery_index"], other["delivery_index"] = other["delivery_index"], one["delivery_index"]
            return [{"one": "r", "other": subscriber} for subscriber in sharing]
    raise AssertionError("no pair is shared")


def dropped_row(world: World) -> list[dict[str, Any]]:
    lost = received_by(world, "s")[5]
    world.tables["deliveries"] = [
        row for row in world["deliveries"] if (row["subscriber"], row["g"]) != ("s", lost["g"])
    ]
    return [{"subscriber": "s", "g": lost["g"]}]


def repeated_row(world: World) -> list[dict[str, Any]]:
    again = received_by(world, "t")[3]
    world["deliveries"].append(again | {"generation": 99, "delivery_index": 999})
    return [{"subscriber": "t", "delivery_index": 999, "time_received": 2}]


def other_number_received(world: World) -> list[dict[str, Any]]:
    row = received_by(world, "u")[4]
    row["n"] += 1
    made_up = row | {"offset": 10**6, "delivery_index": 999}
    world["deliveries"].append(made_up)
    return [{"subscriber": "u", "stamped_n": row["n"] - 1}, {"offset": 10**6, "stamped_g": None}]


def not_held(world: World) -> list[dict[str, Any]]:
    """Deliver an event of a topic that u does not subscribe to, and one to a process that has been replaced."""
    grant = [r for r in world["subscriptions"] if r["subscriber"] == "u" and r["kind"] == "granted"][-1]
    foreign = next(r for r in world["events"] if r["g"] > grant["g"] and r["topic"] not in grant["topics"])
    last = received_by(world, "u")[-1]
    event = {key: foreign[key] for key in ("topic", "kafka_topic", "partition", "offset", "n", "g")}
    world["deliveries"].append(last | event | {"delivery_index": 999})
    fenced = next(r for r in received_by(world, "u") if r["nonce"] != last["nonce"])
    world["deliveries"].append(last | {key: fenced[key] for key in ("nonce", "generation")})
    return [{"g": foreign["g"], "delivery_index": 999}, {"nonce": fenced["nonce"], "g": last["g"]}]


def number_gap(world: World) -> list[dict[str, Any]]:
    rows = [row for row in world["events"] if row["topic"] == "a"]
    world["events"].remove(rows[4])
    twice = rows[7] | {"topic": "z", "n": 1}
    world["events"].append(twice)
    return [{"topic": "a", "n": 6, "n_before": 4}, {"topic": "a", "n": 8, "times_stamped": 2}, {"topic": "z"}]


def position_gaps(world: World) -> list[dict[str, Any]]:
    """Remove an event and a response, and use one position twice."""
    lost, moved, kept = world["events"][10], world["events"][30], world["events"][31]
    answer = world["subscriptions"][-2]
    world["events"].remove(lost)
    world["subscriptions"].remove(answer)
    gone = moved["g"]
    moved["g"] = kept["g"]
    missing = [{"g": g, "fault": "missing, or the last of several"} for g in (lost["g"], answer["g"], gone)]
    return [*missing, {"g": kept["g"], "fault": "taken more than once", "holders": "event, event"}]


def lost_batch(world: World) -> list[dict[str, Any]]:
    world.tables["batches"] = [r for r in world["batches"] if (r["stamps_partition"], r["batch"]) != (0, 3)]
    found = [{"stamps_partition": 0, "batch": 4, "fault": "follows batch 2"}]
    found += [{"stamps_partition": p, "batch": 3, "fault": "in 3 of 4 stamps partitions"} for p in (1, 2, 3)]
    if any((r["stamps_partition"], r["batch"]) == (0, 3) for r in world["events"]):
        found.append({"stamps_partition": 0, "batch": 3, "fault": "events of a batch that is not there"})
    return found


def damaged_batches(world: World) -> list[dict[str, Any]]:
    lost = world["events"][40]
    world["events"].remove(lost)
    for table in ("events", "batches"):
        for row in world[table]:
            row["incarnation"] += row["batch"] == 9
    back = world.find("batches", stamps_partition=2, batch=6)
    *source, offset = back["next_offsets"][0]
    back["next_offsets"] = [(*source, offset - 9), *back["next_offsets"][1:]]
    count = world.find("batches", stamps_partition=lost["stamps_partition"], batch=lost["batch"])["events"]
    found = [{"stamps_partition": p, "batch": 10, "fault": "follows incarnation 2"} for p in range(4)]
    found += [{"stamps_partition": p, "batch": 6, "fault": "stamps partitions disagree on it"} for p in (0, 1, 3)]
    found.append(
        {"stamps_partition": 2, "batch": 6, "fault": "does not advance in the log; stamps partitions disagree on it"}
    )
    return [*found, {"batch": lost["batch"], "fault": f"{count - 1} of {count} events"}]


def told_otherwise_once(world: World) -> list[dict[str, Any]]:
    """Give the last batch a different end in one stamps partition. Each partition is still consistent by itself."""
    last = max(row["batch"] for row in world["batches"])
    row = world.find("batches", stamps_partition=1, batch=last)
    *source, offset = row["next_offsets"][0]
    row["next_offsets"] = [(*source, offset + 1), *row["next_offsets"][1:]]
    return [{"stamps_partition": p, "batch": last, "fault": "stamps partitions disagree on it"} for p in range(4)]


def back_behind_an_earlier_batch(world: World) -> list[dict[str, Any]]:
    """Leave a partition out of batch 4, and let batch 5 repeat the end offset of batch 3."""
    ends = {row["batch"]: row["next_offsets"] for row in world["batches"]}
    source, end = ends[3][0][:3], ends[3][0][3]
    assert all(source in [one[:3] for one in ends[batch]] for batch in (4, 5))
    for row in world["batches"]:
        if row["batch"] == 4:
            row["next_offsets"] = [one for one in ends[4] if one[:3] != source]
        if row["batch"] == 5:
            row["next_offsets"] = [(*source, end) if one[:3] == source else one for one in ends[5]]
    return [{"stamps_partition": p, "batch": 5, "fault": "does not advance in the log"} for p in range(4)]


def forged_digest(world: World) -> list[dict[str, Any]]:
    world.find("batches", stamps_partition=2, batch=5)["digest"] = "f" * 32
    return [{"stamps_partition": 2, "batch": 6, "digest_before": "f" * 32}]


def wrong_entry(world: World) -> list[dict[str, Any]]:
    event = next(row for row in world["events"] if row["g"] > 100 and row["entries"])
    topic = min(event["entries"])
    event["entries"][topic] -= 1
    return [{"g": event["g"], "entry_topic": topic, "true_count": event["entries"][topic] + 1}]


def missing_entries(world: World) -> list[dict[str, Any]]:
    keyframe = next(row for row in world["events"] if row["g"] > 100 and row["keyframe"] and row["entries"])
    delta = next(row for row in world["events"] if row["g"] > 150 and not row["keyframe"] and row["entries"])
    found = []
    for event, reason in ((keyframe, "a keyframe has the whole group"), (delta, "advanced")):
        topic = min(event["entries"])
        del event["entries"][topic]
        found.append({"g": event["g"], "missing_entry": topic, "reason": reason})
    return found


def other_content(world: World) -> list[dict[str, Any]]:
    world["events"][3]["read_crc32"] = None
    world["events"][7]["read_crc32"] += 1
    return [{"g": world["events"][7]["g"]}]


def edited_payload(world: World) -> list[dict[str, Any]]:
    """Store two payloads, one of them empty, and change an amount in a third."""
    for row, value in zip(world["events"][4:7], (b'{"amount": 10}', b"", b'{"amount": 12}'), strict=True):
        row.update(payload=value, crc32=crc32(value), read_crc32=crc32(value))
    row["payload"] = b'{"amount": 92}'
    return [{"g": row["g"], "payload_crc32": crc32(row["payload"])}]


def swap_that_all_subscribers_share(world: World) -> list[dict[str, Any]]:
    """No two subscribers disagree, as when there is only one."""
    in_order = sorted((row for row in world["events"] if row["g"] > 20), key=lambda row: row["g"])
    one, other = next(pair for pair in pairwise(in_order) if pair[0]["topic"] == pair[1]["topic"])
    found = []
    for first in [row for row in world["deliveries"] if row["g"] == one["g"]]:
        second = world.find("deliveries", nonce=first["nonce"], g=other["g"])
        first["delivery_index"], second["delivery_index"] = second["delivery_index"], first["delivery_index"]
        found.append({"subscriber": first["subscriber"], "g": one["g"], "previous_g": other["g"]})
    return found


def repeat_after_a_retry(world: World) -> list[dict[str, Any]]:
    """The event fails, is acknowledged, and then fails again without a tag. Only the third delivery is a repeat."""
    row = received_by(world, "t")[3]
    world["deliveries"].append(row | {"generation": 99, "delivery_index": 998})
    world["deliveries"].append(row | {"generation": 99, "delivery_index": 999, "outcome": "failed"})
    row["outcome"] = "failed"
    return [{"subscriber": "t", "delivery_index": 999, "time_received": 2}]


def exchanged_slices(world: World) -> list[dict[str, Any]]:
    """Swap the g of an event in the first slice of batch 5 with that of an event in its last slice."""
    parts = world.find("cuts", cut=5)["taken"]
    first, last = (
        next(row for row in world["events"] if row["batch"] == 5 and slice_of(row, parts) == slice_)
        for slice_ in (0, 2)
    )
    first["g"], last["g"] = last["g"], first["g"]
    return [{"batch": 5, "cut": 5, "slice": 1, "g_before": first["g"]}, {"batch": 5, "slice": 2, "first_g": last["g"]}]


def slice_of(event: dict[str, Any], parts: list[tuple[int, str, str, int, int, int]]) -> int:
    (found,) = (
        slice_
        for slice_, *source, begin, end in parts
        if tuple(source) == source_of(event) and begin <= event["offset"] < end
    )
    return found


def source_of(event: dict[str, Any]) -> tuple[str, str, int]:
    return event["kafka_topic"], event["topic_id"], event["partition"]


def stamped_elsewhere(world: World) -> list[dict[str, Any]]:
    """Move an event to the next batch, and add one that no cut covers."""
    late, invented = (next(row for row in world["events"] if row["batch"] == batch) for batch in (3, 6))
    late["batch"], invented["offset"] = 4, 10**6
    return [{"g": late["g"], "batch": 4, "cut": 4}, {"g": invented["g"], "cut": 6, "offset": 10**6}]


def lost_and_forged_cuts(world: World) -> list[dict[str, Any]]:
    """Remove a cut, start one too late, attribute one to a replaced job, and derive two batches from one."""
    lost, moved = world.find("cuts", cut=4), world.find("cuts", cut=6)
    world["cuts"].remove(lost)
    at, part = next((at, part) for at, part in enumerate(moved["taken"]) if part[2] == OLD and part[5] - part[4] > 1)
    moved["taken"][at] = (*part[:4], part[4] + 1, part[5])
    world.find("cuts", cut=9)["incarnation"] = 2
    for row in world["batches"]:
        row["cut"] -= row["batch"] == 11
    skipped = {part[1:4] for part in lost["taken"]}
    found = [{"cut": 5, "fault": "the cut before is missing"}, {"cut": 10, "fault": "follows incarnation 2"}]
    found.append({"cut": 6, "fault": f"all[{part[3]}] begins at {part[4] + 1}, and ended at {part[4]}"})
    found.append({"cut": 10, "fault": "batch 11 comes from it, and batch 10 from cut 10"})
    return found + [first_behind(world, 4, *source) for source in skipped]


def first_behind(world: World, cut: int, topic: str, topic_id: str, partition: int) -> dict[str, Any]:
    """Return the expected audit row for a partition's first range after a missing cut."""
    parts = [
        (row["cut"], part)
        for row in world["cuts"]
        for part in row["taken"]
        if part[1:4] == (topic, topic_id, partition)
    ]
    before = max(part[5] for number, part in parts if number < cut)
    number, part = next((number, part) for number, part in parts if number > cut)
    return {"cut": number, "fault": f"{topic}[{partition}] begins at {part[4]}, and ended at {before}"}


# A topic is recreated in the middle of the history. Twins are events at the same offset of the old and new topic.


def old_twins(world: World, subscriber: str) -> set[tuple[int, int]]:
    """Return (partition, offset) of the old topic's events that a subscriber received."""
    return {(row["partition"], row["offset"]) for row in received_by(world, subscriber) if row["topic_id"] == OLD}


def with_twins(world: World, subscriber: str) -> list[dict[str, Any]]:
    """Return, in order, a subscriber's events of the new topic whose twins it also received."""
    twins = old_twins(world, subscriber)
    rows = [row for row in received_by(world, subscriber) if row["topic_id"] == NEW]
    return [row for row in rows if (row["partition"], row["offset"]) in twins]


def swapped_pair_of_the_new_topic(world: World) -> list[dict[str, Any]]:
    """Swap two events that every recipient received after their twins."""
    one, other, sharing = shared_twins(world)
    one["delivery_index"], other["delivery_index"] = other["delivery_index"], one["delivery_index"]
    first, second = (f"all[{row['partition']}]@{row['offset']} ({NEW})" for row in (other, one))
    told = {"one_received_first": first, "other_received_first": second}
    return [{"one": one["subscriber"], "other": subscriber} | told for subscriber in sharing]


def circle_in_the_new_topic(world: World) -> list[dict[str, Any]]:
    one, other, _ = shared_twins(world)
    one["delivery_index"], other["delivery_index"] = other["delivery_index"], one["delivery_index"]
    first, second = (f"all[{row['partition']}]@{row['offset']} ({NEW})" for row in (one, other))
    return [{"received": first, "before": second}, {"received": second, "before": first}]


def shared_twins(world: World) -> tuple[dict[str, Any], dict[str, Any], list[str]]:
    """Return two adjacent events, and the other subscribers that received both. All received the twins earlier."""
    for subscriber in "rstuv":
        of = {name: {row["g"] for row in with_twins(world, name)} for name in "rstuv" if name != subscriber}
        mine = received_by(world, subscriber)
        for one, other in pairwise(mine):
            gs = {one["g"], other["g"]}
            sharing = [name for name, own in of.items() if gs <= own]
            received = [name for name in of if gs <= {row["g"] for row in received_by(world, name)}]
            ours = gs <= {row["g"] for row in with_twins(world, subscriber)}
            if ours and sharing and sharing == received and one["nonce"] == other["nonce"]:
                return one, other, sharing
    raise AssertionError("no pair is shared")


def dropped_row_of_the_new_topic(world: World) -> list[dict[str, Any]]:
    lost = with_twins(world, "s")[2]
    world.tables["deliveries"] = [
        row for row in world["deliveries"] if (row["subscriber"], row["g"]) != ("s", lost["g"])
    ]
    return [{"subscriber": "s", "g": lost["g"], "topic_id": NEW}]


def repeated_row_of_the_new_topic(world: World) -> list[dict[str, Any]]:
    again = with_twins(world, "t")[1]
    world["deliveries"].append(again | {"generation": 99, "delivery_index": 999})
    return [{"subscriber": "t", "delivery_index": 999, "time_received": 2, "topic_id": NEW}]


def received_from_the_other_topic(world: World) -> list[dict[str, Any]]:
    row = with_twins(world, "u")[0]
    row["topic_id"] = OLD
    twin = next(one for one in world["events"] if (source_of(one), one["offset"]) == (source_of(row), row["offset"]))
    return [{"subscriber": "u", "g": row["g"], "topic_id": OLD, "stamped_g": twin["g"], "stamped_n": twin["n"]}]


def stamped_twice_in_the_new_topic(world: World) -> list[dict[str, Any]]:
    of_new = [row for row in world["events"] if row["topic_id"] == NEW]
    world["events"].append(of_new[0] | {"topic": "z", "n": 1})
    told = {"g": of_new[0]["g"], "topic_id": NEW, "times_stamped": 2}
    return [told | {"topic": of_new[0]["topic"]}, told | {"topic": "z"}]


def stamped_as_of_the_other_topic(world: World) -> list[dict[str, Any]]:
    row = next(row for row in world["events"] if row["topic_id"] == NEW and row["batch"] == 10)
    row["topic_id"] = OLD
    return [{"g": row["g"], "batch": 10, "topic_id": OLD}]


def stamped_behind_its_end(world: World) -> list[dict[str, Any]]:
    """Stamp an event of the old topic after its retirement, and report a stamped event as lost."""
    (retired,) = (row for row in world["subscriptions"] if row["kind"] == "retired")
    late = next(row for row in world["events"] if row["g"] > retired["g"] + 9)
    late["topic_id"], late["partition"] = OLD, 0
    ((partition, begin, end),) = retired["lost"]
    retired["lost"] = [(partition, begin - 1, end)]
    stamped = world.find("events", topic_id=OLD, partition=partition, offset=begin - 1)
    told = {"kafka_topic": "all", "topic_id": OLD, "retired_g": retired["g"]}
    return [
        told | {"partition": 0, "offset": late["offset"], "fault": f"stamped after its retirement, at g {late['g']}"},
        told | {"offset": begin - 1, "fault": f"called lost, and stamped at g {stamped['g']}"},
    ]


def lost_in_silence(world: World) -> list[dict[str, Any]]:
    """Start the reported loss after the end of the stamps, leaving a gap."""
    (retired,) = (row for row in world["subscriptions"] if row["kind"] == "retired")
    ((partition, begin, end),) = retired["lost"]
    retired["lost"] = [(partition, begin + 1, end)]
    told = {"topic_id": OLD, "partition": partition, "offset": begin + 1}
    return [told | {"fault": f"lost from here on only, and stamps end at {begin}"}]


FAULTS: list[tuple[str, Planted]] = [
    ("slices", exchanged_slices),
    ("taken-by-cut", stamped_elsewhere),
    ("cuts", lost_and_forged_cuts),
    ("pairwise-order", swapped_pair),
    ("gaps", dropped_row),
    ("duplicates", repeated_row),
    ("published", other_number_received),
    ("subscribed", not_held),
    ("numbers", number_gap),
    ("positions", position_gaps),
    ("batches", lost_batch),
    ("batches", damaged_batches),
    ("batches", back_behind_an_earlier_batch),
    ("batches", told_otherwise_once),
    ("pairwise-order", swapped_pair_of_the_new_topic),
    ("common-order", circle_in_the_new_topic),
    ("gaps", dropped_row_of_the_new_topic),
    ("duplicates", repeated_row_of_the_new_topic),
    ("published", received_from_the_other_topic),
    ("numbers", stamped_twice_in_the_new_topic),
    ("taken-by-cut", stamped_as_of_the_other_topic),
    ("retired", stamped_behind_its_end),
    ("retired", lost_in_silence),
    ("digests", forged_digest),
    ("entries", wrong_entry),
    ("missing-entries", missing_entries),
    ("content", edited_payload),
    ("content", other_content),
    ("stamp-order", swap_that_all_subscribers_share),
    ("duplicates", repeat_after_a_retry),
]
"""The faults for `honest_world(history(1))`."""


# --- losses -----------------------------------------------------------------------------------------------------------


def lossy_world() -> World:
    """Return tables with two subscribers of topics a and b, and two losses.

    At g 7, replacing a rejected request, five offsets of Kafka topic a are lost and both subscribers are notified.
    Subscriber r is also notified that Kafka has deleted the event at g 4.
    """
    world = honest_world([change("r", "ab"), change("s", "ab"), *events("abab"), change("nobody"), *events("abab")])
    answer = world.find("subscriptions", g=7)
    assert answer["kind"] == "rejected"
    where = {"kafka_topic": "a", "topic_id": "id-a"}
    answer |= where | {"kind": "skipped", "generation": None, "reason": None, "lost": [(3, 5, 10)]}
    for name in "rs":
        received = sorted(received_by(world, name), key=lambda row: row["g"])
        told = received[3] | where | {"topic": "a", "partition": 3, "offset": 5, "n": 0, "g": 7, "tag": "lost"}
        world["deliveries"].append(told)
        for index, row in enumerate([*received[:4], told, *received[4:]], 1):
            row["delivery_index"] = index
    world.find("deliveries", subscriber="r", g=4)["tag"] = "lost"
    return world


def loss_is_not_told(world: World) -> list[dict[str, Any]]:
    world["deliveries"].remove(world.find("deliveries", subscriber="r", g=7))
    return [{"subscriber": "r", "g": 7, "n": 0, "partition": 3, "offset": 5}]


def loss_is_told_again(world: World) -> list[dict[str, Any]]:
    again = world.find("deliveries", subscriber="s", g=7) | {"delivery_index": 98}
    world["deliveries"].extend([again | {"tag": "lost again"}, again | {"delivery_index": 99}])
    return [{"subscriber": "s", "delivery_index": 99, "time_received": 3}]


def loss_is_told_elsewhere(world: World) -> list[dict[str, Any]]:
    world.find("deliveries", subscriber="s", g=7)["g"] = 8
    return [{"subscriber": "s", "g": 8, "stamped_g": 7, "stamped_n": 0}]


def loss_is_told_out_of_order(world: World) -> list[dict[str, Any]]:
    told, after = (world.find("deliveries", subscriber="s", g=g) for g in (7, 8))
    told["delivery_index"], after["delivery_index"] = after["delivery_index"], told["delivery_index"]
    return [{"one": "s", "other": "r"}]


def lost_and_stamped(world: World) -> list[dict[str, Any]]:
    """Stamp one event inside the lost range, and put an event from each side of the range on the wrong side."""
    moved = {3: 7, 5: 12, 8: 2}
    for g, offset in moved.items():
        world.find("events", g=g).update(kafka_topic="a", topic_id="id-a", partition=3, offset=offset)
    faults = ("called lost, and stamped", *["not on the side of 5 to 9 on which it lies in the log"] * 2)
    told = zip(moved.items(), faults, strict=True)
    return [{"g": g, "offset": offset, "skipped_g": 7, "fault": fault} for (g, offset), fault in told]


def other_content_around_a_truncation(world: World) -> list[dict[str, Any]]:
    """Only g 3 is excused. The others are outside the range, in another partition, or stamped after the repair."""
    world.find("subscriptions", g=7)["nonce"] = "truncated:3:2:10"
    for g, partition, offset in ((3, 3, 2), (4, 3, 1), (5, 3, 10), (6, 2, 2), (8, 3, 3)):
        row = world.find("events", g=g)
        row.update(kafka_topic="a", topic_id="id-a", partition=partition, offset=offset, read_crc32=row["crc32"] + 1)
    return [{"g": g} for g in (4, 5, 6, 8)]


FAULTS_OF_LOSSES: list[tuple[str, Planted]] = [
    ("gaps", loss_is_not_told),
    ("duplicates", loss_is_told_again),
    ("published", loss_is_told_elsewhere),
    ("pairwise-order", loss_is_told_out_of_order),
    ("skipped", lost_and_stamped),
    ("content", other_content_around_a_truncation),
]
"""The faults for `lossy_world()`."""
