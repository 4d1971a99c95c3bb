"""Activates each topic set when delivery reaches its change."""

from totalorder.sequencer.wire.control import Ended, Retired
from totalorder.subscriber.delivery.effects import (
    Finished,
    Switched,
)
from totalorder.subscriber.delivery.steps.intake import StampIntake
from totalorder.subscriber.delivery.steps.lifecycle import Input, MachineState
from totalorder.subscriber.delivery.steps.step import Components, Step
from totalorder.subscriber.delivery.topic_set_change import TopicSetChange


class SetSwitcher(Step):
    """Applies the first of the upcoming set changes. For the keyword arguments, see DeliveryMachine."""

    def __init__(
        self,
        components: Components,
        intake: StampIntake,
        *,
        id: str,  # noqa: A002
        skips_unordered: bool,
    ) -> None:
        super().__init__(components)
        self._intake = intake
        self._id = id
        self._skips_unordered = skips_unordered

        self.retired: list[Retired] = []
        """The retirements of Kafka topics that are known so far."""
        self._lagging = -1
        """The topic that last kept the change from being due. It is checked first."""

    def is_due(self) -> bool:
        """Return whether a change is upcoming and all events before it are delivered."""
        if not self._sets.switches:
            return False

        switch = self._sets.switches[0]
        topics = self._sets.topics
        if switch.stamps_partitions > self._sets.stamps_partitions:
            return False
        if switch.lapse and self._life.state is MachineState.PREDICTED:
            return False  # the predicted grant replaces the expiry

        if not switch.exact:
            first = self._cursor.order.first_g
            return (first is None or first > switch.g) and self._stamps.complete_g >= switch.g

        if self._lagging in topics and self._cursor.clock[self._lagging] < switch.clock[self._lagging]:
            return False
        for topic, name in topics.items():
            if self._cursor.clock[topic] > switch.clock[topic]:
                raise self._contradicts(f"event {self._cursor.clock[topic]} of {name!r} was stamped before {switch.g}")
            if self._cursor.clock[topic] < switch.clock[topic]:
                self._lagging = topic
                return False
        return True

    def apply(self) -> None:
        """Apply the change that is due."""
        if self._sets.switches[0].lapse:
            # Keep the change: a later process replaces the expiry and delivers the old set up to its own grant.
            self._sets.check_healed(self._id)
            self._finish(self._sets.switches[0])
        else:
            self._switch()

    def _switch(self) -> None:
        """Activate the next set, now that the old one is delivered up to the change."""
        sets = self._sets
        switch = self._sets.switches[0]
        for topic in sets.topics.keys() & switch.topics.keys():
            if self._cursor.clock[topic] != switch.clock[topic]:
                raise self._contradicts(f"{sets.topics[topic]!r} has {self._cursor.clock[topic]} events at {switch.g}")
        if not self._skips_unordered:
            sets.check_joined(self._id)

        sets.take_switch()
        self._cursor.switch(switch)
        self._lagging = -1
        self._stamps.set_changed()
        self._acked.switch(switch)
        self._stamps.forget_dropped(sets.forget_dropped())
        self._events.forget_dropped()
        if sets.can_gain_topics:
            self._seek_matching(switch)
        self._events.switched(switch.g, switch.next_offsets)

        self._intake.settle()  # the set of partitions being read has changed
        self.report(switch)

    def _seek_matching(self, switch: TopicSetChange) -> None:
        """After a change, read granted topics from the grant's offsets and the others from their stamps."""
        sets = self._sets
        retired = self.retired
        sets.awaiting -= {one.topic for one in retired if one.g < switch.g}
        retired_ids = {one.topic_id for one in retired}
        for source, offset in switch.next_offsets.items():
            if source.topic_id not in retired_ids:
                self._events.join(source, offset, again=False)
        for topic in sorted({topic for one in sets.intervals() if one.scope for topic in one.scope.early}):
            self._events.seek_stamped(sets.names[topic])

    def report(self, switch: TopicSetChange) -> None:
        """Report a change that delivery has passed. It may end the subscription."""
        if not switch.topics and not self._sets.switches:
            self._finish(switch)
        else:
            self._effects.append(Switched(g=switch.g, topics=self._sets.active_names))

    def _finish(self, switch: TopicSetChange) -> None:
        assert isinstance(switch.answer, Ended)
        self._life.process(Input.END)
        self._effects.append(Finished(g=switch.g, reason=switch.answer.reason))
