"""Simulated subscriber processes: how they start and end, and what their applications do in between."""

import random
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from greenlet import GreenletExit
from sim.process import Delivery, FaultyTransport, Process, passed_over, polled
from sim.stores import end

from totalorder.errors import (
    BrokerUnavailable,
    Contradiction,
    EventsLost,
    Fenced,
    Rejected,
    SequencerUnavailable,
    SettingsError,
    StoreUnavailable,
    SubscriptionEnded,
)
from totalorder.kafka.transport import Partition
from totalorder.sequencer.wire.control import Grant, Renew, encode_request
from totalorder.subscriber import LiveEvent, Subscriber
from totalorder.subscriber.api.domain_subscription import DomainSubscriptionSource
from totalorder.testing.kafka import SimCrash

if TYPE_CHECKING:
    from sim.simulation import Simulation

START_MS = 1_700_000_000_000


class _InspectableSubscriber(Subscriber):
    """A Subscriber whose session is visible during a start, and after one that failed."""

    def _new_source(self, options):
        self._id, self._store, self._source = options.id, options.positions, object.__new__(DomainSubscriptionSource)
        self._source.__init__(options, self._guard)
        return self._source


class Slot:
    """A subscriber id and its processes, oldest first. Several may believe that they hold the id."""

    def __init__(self, id: str, topics: list[str]) -> None:  # noqa: A002
        self.id, self.topics = id, topics
        self.processes: list[Process] = []
        self.stores = False
        """Whether the application keeps the position in its own database."""
        self.needs_fresh_start = False
        """Set after a lease expiry from which the subscriber cannot resume."""
        self.acknowledged: set[Any] = set()
        """The records that any process has acknowledged. sim/live.py sets it after the run."""
        self.must_skip = False
        """Set after a loss has stopped a process."""


class Lives:
    """All processes of the run, by nonce. The run's seed decides all their actions."""

    def __init__(self, sim: "Simulation") -> None:
        self.by_nonce: dict[str, Process] = {}
        self._sim, self._rng = sim, sim.rng

    def begin(self, slot: Slot) -> None:
        """Create a process, which starts when it is scheduled. Its predecessor may still be running."""
        process = self._new(slot)
        self._sim.turns.begin(process, lambda: self._guarded(slot, process, lambda: self._live(slot, process)))

    def kill(self, process: Process) -> None:
        """Kill the process at its current step."""
        process.note_ready()
        process.dead, process.ended = True, process.ended or "killed"
        self._sim.turns.end(process)
        end(process)

    def finish(self, process: Process) -> None:
        """Run the process, without faults, until its current call returns.

        A call that hangs hits the run's time limit.
        """
        if process.run:
            process.transport.crash_in, process.transport.fair, process.transport.most = None, True, 50
            process.run.switch()

    def renew_late(self) -> None:
        """Send a late renewal of an old grant, as from a suspended process or a dead one with a slow client."""
        granted = [answer for answer in self._sim.sequencer.answers if isinstance(answer, Grant)]
        if granted:
            one = self._rng.choice(granted[-10:])
            request = Renew(id=one.id, generation=one.generation, nonce=one.nonce)
            control, signatures = Partition(self._sim.names.control, 0), self._sim.sequencer.signatures
            value = encode_request(request, signatures.signer(one.id) if signatures is not None else None)
            self._sim.kafka.append(control, key=one.id.encode(), value=value)

    def settle(self, slot: Slot) -> None:
        """Poll until the subscriber stays idle. Replace any process that turns out to have ended."""
        quiet = 0
        for _ in range(3_000):
            process = slot.processes[-1] if slot.processes else None
            if process is None or process.dead or process.subscriber is None:
                process = self._new(slot)
                self._guarded(slot, process, lambda process=process: self._make(slot, process))  # type: ignore[misc]
                continue
            transport = process.transport
            transport.crash_in, transport.fair, transport.most = None, True, 50
            process.subscriber.resume()
            before = len(process.deliveries)
            self._guarded(slot, process, lambda process=process: self._take_all(slot, process))  # type: ignore[misc]
            quiet = quiet + 1 if len(process.deliveries) == before and transport.at_ends() else 0
            if quiet > 3 and not process.ended:
                return
        raise AssertionError(f"{slot.id} never becomes idle")

    # --- process lifecycle --------------------------------------------------------------------------------------------

    def _new(self, slot: Slot) -> Process:
        rng, sim = self._rng, self._sim
        fresh_start = sim.has("anew") and bool(slot.processes) and not sim.healing and rng.random() < 0.2
        transport = FaultyTransport(sim)
        process = transport.process = Process(
            id=slot.id,
            nonce=f"n{len(self.by_nonce)}",
            fresh_start=fresh_start or slot.needs_fresh_start,
            save_interval_s=rng.choice([0, 0, 3]),
            receipts=rng.random() < 0.9,
            transport=transport,
        )
        slot.needs_fresh_start = False
        may_be_live = "live" in sim.faults and not sim.has("two")
        process.is_live = may_be_live and random.Random(f"{sim.seed} {process.nonce}").random() < 0.7
        if sim.loses_events:
            process.skips = slot.must_skip or not sim.has("fails") or rng.random() < 0.5
        if sim.healing:
            transport.fair, transport.most = True, 50
        elif sim.has("crashes") and rng.random() < 0.2:
            transport.crash_in = rng.randint(1, 40)
        elif process.is_live and rng.random() < 0.7:
            transport.fair, transport.most = True, 20
        process.kept = list(sim.retention.needs(slot.id)) if sim.has("trims") else []
        process.saved_batch = sim.retention.saved_batch(slot.id)
        slot.processes.append(process)
        self.by_nonce[process.nonce] = process
        return process

    def _guarded(self, slot: Slot, process: Process, work: Callable[[], None]) -> None:
        """Run a process's code and record how it ends."""
        locked = (StoreUnavailable,) if slot.stores else ()  # by a transaction of another process
        try:
            process.idle = False
            work()
            process.idle = True
        except SimCrash, GreenletExit:
            process.ended = process.ended or "killed"
        except (Fenced, SubscriptionEnded, Rejected, BrokerUnavailable, SequencerUnavailable, *locked) as error:
            process.ended = type(error).__name__
        except Contradiction as error:
            if "Live delivery differs" not in str(error):
                raise
            process.ended = "Contradiction"  # sim/live.py checks the cause
            slot.needs_fresh_start |= not process.started_at  # as an operator would, after the stored position failed
        except SettingsError as error:
            if "No topic matches the pattern" not in str(error):
                raise
            process.ended = "SettingsError"
        except EventsLost as error:
            if "had events before its grant" in str(error) and self._sim.has("two") and not process.skips:
                process.ended, slot.needs_fresh_start = "missed", True
            elif "have no order that all subscribers share" in str(error):
                process.ended, slot.needs_fresh_start = "unordered", True
            elif self._sim.has("trims") and not process.started_at and self._sim.stores.is_live(slot):
                process.ended, slot.needs_fresh_start = "unverified", True  # the stamps of its window have expired
            elif self._sim.has("outruns") and self._sim.names.stamps in error.what:
                if process.skips and "cannot skip the gap" not in error.what:
                    raise
                process.ended, slot.must_skip = "outrun", True
            elif self._lacks_first_events(process, error):
                process.ended, slot.must_skip = "outrun", True
            elif self._sim.loses_events and not process.skips:
                process.ended, slot.must_skip = "lost", True
            else:
                raise
        finally:
            process.note_ready()
        if process.ended and process.subscriber is not None and not process.dead:
            process.acking.append((self._sim.moment, self._acked(process)))
            with suppress(SimCrash, GreenletExit):
                process.subscriber.close()
        if process.ended:
            process.subscriber = None
            end(process)

    def _lacks_first_events(self, process: Process, error: EventsLost) -> bool:
        """Whether a change from a list to a pattern needs stamps that were deleted because the list needed none."""
        is_reported = "cannot find the first events" in error.what and self._sim.names.stamps in error.what
        return is_reported and not process.skips and self._sim.retention.last_trimmed() > process.saved_batch

    def _live(self, slot: Slot, process: Process) -> None:
        self._make(slot, process)
        for _ in range(self._rng.randint(1, 60)):
            process.idle = True
            self._sim.turns.let_others()
            if process.dead:
                raise GreenletExit
            if self._sim.healing:
                return
            process.idle = False
            self._act(slot, process)
            if process.ended:
                return
        self.close(process)

    def _make(self, slot: Slot, process: Process) -> None:
        sim, rng = self._sim, self._rng
        # Store the subscriber before initializing it, so that the events it buffers during start-up are visible.
        process.making = _InspectableSubscriber.__new__(_InspectableSubscriber)
        process.making.__init__(  # type: ignore[misc]
            **self._chosen(process, sim.some_topics() if sim.has("changes") else slot.topics),
            id=slot.id,
            domain=sim.domain.name,
            start="now" if process.fresh_start else "saved",
            initial="now",
            on_lost="skip" if process.skips else "fail",
            lease_s=sim.lease_s,
            start_timeout_s=rng.choice([2, 30, 1e6]) if sim.has("timeouts") and not sim.healing else 1e6,
            save_interval_s=process.save_interval_s,
            max_buffered=rng.choice([1, 2, 5]) if sim.has("tiny") else 1000,
            receipts=process.receipts,
            positions=sim.stores.positions(slot.id) if slot.stores else None,
            control_key=sim.keys.of(slot.id),
            transport=process.transport,
            **self._live_arguments(process),
            clock=lambda: sim.now,
            wall_clock=lambda: START_MS / 1000 + sim.now,
            nonce=process.nonce,
        )
        process.subscriber, process.started_at = process.making, sim.moment
        process.patterns[process.subscriber.metrics().generation] = process.choosing.pop()
        process.known.add(process.subscriber.metrics().generation)
        if (early := process.subscriber._session.early) is not None:
            process.early_request = early.prediction.offset

    def _live_arguments(self, process: Process) -> dict[str, Any]:
        if not process.is_live:
            return {}
        transport = FaultyTransport(self._sim)
        transport.process, transport.fair, transport.most = process, self._rng.random() < 0.7, 10
        bound = self._rng.choice([2, 10, 1_000]) if self._sim.has("tiny") else 1_000
        return {"live": True, "live_transport": transport, "max_unconfirmed": bound}

    def _chosen(self, process: Process, topics: list[str]) -> dict[str, Any]:
        """Return these topics, or sometimes a pattern that a future topic may match."""
        sim, rng = self._sim, self._rng
        can_follow = sim.has("patterns") and sim.domain.topic_by == "topic"
        if not can_follow or sim.healing or rng.random() < 0.5:
            process.choosing.append(None)
            return {"topics": topics}
        process.choosing.append(rng.choice(["t.*", "|".join(topics)]))
        return {"pattern": process.choosing[-1]}

    # --- an application -----------------------------------------------------------------------------------------------

    def _act(self, slot: Slot, process: Process) -> None:
        """Perform one random application action."""
        rng, sim, subscriber = self._rng, self._sim, process.subscriber
        assert subscriber is not None
        if process.drained and subscriber.finished:
            if process.deliveries:
                self._acknowledge(slot, process, len(process.deliveries))
            if not slot.stores or process.committed == len(process.deliveries):
                self.close(process)
            return
        draw = rng.random()
        if draw < 0.6 and process.is_live and not sim.healing:
            self._take_fresh(process)
        elif draw < 0.6:
            for _ in range(rng.randint(1, 5)):
                if not self._take(process):
                    break
        elif draw < 0.85:
            if process.deliveries:
                upto = len(process.deliveries) if rng.random() < 0.7 else rng.randint(1, len(process.deliveries))
                self._acknowledge(slot, process, upto)
        elif draw < 0.90 and sim.has("changes") and not process.drained and not process.undone:
            for _ in range(rng.choice([1, 1, 2, 3])):  # back to back
                subscriber.subscribe(**self._chosen(process, sim.some_topics()))
                process.patterns[subscriber.metrics().generation] = process.choosing.pop()
                process.known.add(subscriber.metrics().generation)
        elif draw < 0.93 and sim.has("drops") and not process.drained:
            self._unsubscribe(process)
        elif draw < 0.96 and sim.has("crashes"):
            process.transport.crash_in = rng.randint(1, 20)
        elif sim.has("pauses"):
            (subscriber.pause if rng.random() < 0.5 else subscriber.resume)()

    def _take(self, process: Process) -> bool:
        """Poll once and return whether anything arrived."""
        assert process.subscriber is not None
        events = polled(process.subscriber, self._rng)
        # Topics that newly match a pattern may have changed the subscription.
        process.known.add(process.subscriber._session.subscription.generation)
        if process.is_live:
            process.delivered_live = process.subscriber.metrics().live
        for event in events:
            process.seen_g = max(process.seen_g, 0 if isinstance(event, LiveEvent) else event.g)
            trimmed = self._sim.retention.last_trimmed() if passed_over(event) else 0
            process.deliveries.append(Delivery(self._sim.moment, event, trimmed))
        return bool(events)

    def _take_fresh(self, process: Process) -> None:
        """Poll for events that were just published and sampled, so that the process gets ahead of the job."""
        self._sim.publish()
        self._sim.sequencer.look()
        idle = 0
        while idle < 3:
            idle += not self._take(process)

    def _take_all(self, slot: Slot, process: Process) -> None:
        for _ in range(100):
            if not self._take(process):
                break
        if process.deliveries:
            self._acknowledge(slot, process, len(process.deliveries))

    def _acked(self, process: Process) -> int:
        return max((count for _, count in process.acking), default=0)

    def _acknowledge(self, slot: Slot, process: Process, count: int) -> None:
        """Acknowledges the first `count` events."""
        assert process.subscriber is not None
        if slot.stores:
            self._sim.stores.work(process, count)
            return
        process.acking.append((self._sim.moment, count))
        process.subscriber.ack(process.deliveries[count - 1].event)
        if process.is_live:
            if process.subscriber.metrics().unconfirmed or self._rng.random() < 0.7:
                return
            process.subscriber.save()
        if process.save_interval_s == 0 or process.is_live:
            process.durable.append((self._sim.moment, self._acked(process)))

    def close(self, process: Process) -> None:
        """Close the process gracefully. Its acknowledgements are saved unless Kafka was unreachable."""
        assert process.subscriber is not None
        silences = process.transport.silences
        process.subscriber.close()
        is_confirmed = not process.is_live or not process.subscriber.metrics().unconfirmed
        if silences == process.transport.silences and process.connection is None and is_confirmed:
            process.durable.append((self._sim.moment, self._acked(process)))
        process.ended, process.subscriber = "closed", None

    def _unsubscribe(self, process: Process) -> None:
        assert process.subscriber is not None
        if self._rng.random() < 0.5:
            process.dropping_at = self._sim.moment
            process.subscriber.unsubscribe(drain=False)
            process.has_ended = True
            process.dropped_at = self._sim.moment
            process.subscriber.close()
            process.ended, process.subscriber = "dropped", None
        else:
            process.drained = True
            process.subscriber.unsubscribe(drain=True)
            process.has_ended = True
