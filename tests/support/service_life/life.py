"""Lives through the steps of a plan as an operator would, and checks each result against the model."""

import re
from collections.abc import Callable
from dataclasses import replace

from consumer_groups.simulated import PLACES

from service_life.domain import DEAD_LETTERS, POSITION_TOPIC, LifeDomain
from service_life.model import require
from service_life.plan import Consume, Deploy, Fix, Job, Publish, Replay, Reset, SecondId, Serve, Service, Step
from service_life.process import BadEvent, Process
from totalorder.errors import Error, HandlerFailed, SequencerUnavailable, SettingsError
from totalorder.kafka.transport import Partition


class Life:
    """The domain's current replica and its operator."""

    def __init__(self, domain: LifeDomain, service: Service, log: Callable[[str], object]) -> None:
        self._domain, self._model, self._service, self._log = domain, domain.model, service, log
        self._has_started = False
        self._is_closed = True
        """Whether the last process has closed. Otherwise a reset may need --force."""
        self._can_start_alone = False
        """Whether the next process must start without the job."""
        self._holds_group = False
        """Whether the service made the group's last commit."""

    @property
    def service(self) -> Service:
        return self._service

    @property
    def has_started(self) -> bool:
        return self._has_started

    def take(self, step: Step) -> None:
        match step:
            case Publish():
                self._publish(step)
            case Serve():
                self._serve(step)
            case Reset() if self._has_started:
                self._reset(step)
            case Consume():
                self._consume(step)
            case Job():
                self._domain.running = step.runs
            case Deploy():
                self._service = step.service
            case Fix():
                self._model.faults.clear()
            case Replay():
                self._replay()
            case SecondId() if self._holds_group:
                self._start_second_id()

    def finish(self, *, audits: bool) -> None:
        """Let the service catch up, and check the receipts."""
        self._log("the end")
        self._domain.start_job()
        self._model.faults.clear()
        self._serve(Serve())
        require(not self._model.pending, f"lost: {self._model.names(self._model.pending)}")

        if not self._service.receipts:
            require(not self._domain.receipts(), "receipts were sent although they are off")
            return
        self._model.check_receipts(self._domain.receipts())
        if audits:
            violations = self._domain.violations()
            require(not violations, f"violated audits: {violations}")

    def _publish(self, step: Publish) -> None:
        domain = self._domain
        bad_at = step.count - domain.draws.randint(1, min(3, step.count))
        for at in range(step.count):
            domain.publish_one(step.bad if at == bad_at else None)
            if domain.draws.random() < 3 / step.count:
                domain.tick(0.05)
        domain.tick(0.05)

    # --- processes ----------------------------------------------------------------------------------------------------

    def _serve(self, step: Serve) -> None:
        """Run a process. If a bad event ends it, apply the remedy, and run another."""
        while (failure := self._run(step)) is not None and step.remedy is not None:
            number, command = failure
            if step.remedy == "fix":
                del self._model.faults[number]
            else:
                self._run_reset(command)
                self._model.skip(number)
            step = replace(step, load=0)

    def _run(self, step: Serve) -> tuple[int, str] | None:
        """Run one process. Returns the bad event that ended it, if any, and the command that skips it."""
        domain, model = self._domain, self._model
        if not self._service.live:
            domain.start_job()
        domain.publish_one(is_wanted=True)  # its effect shows that the process has caught up

        process, began = Process(domain, self._service, step), domain.now
        observed = process.run()
        applied = [effect.number for effect in observed.effects]
        ending = "killed" if process.is_killed else repr(process.error) if process.error else "closed"
        self._log(f"    applied {applied}, parked {sorted(observed.parked)}, {ending}")

        if isinstance(process.error, SequencerUnavailable) and not domain.running and not self._can_start_alone:
            domain.start_job()
            return self._run(step)

        is_in_batch = self._service.loop == "poll_batch" and process.error is not None and not self._service.positions
        model.observe(observed._replace(is_killed=True) if is_in_batch else observed)  # the program has not called ack
        require(not process.is_stalled, f"lost or stalled: {model.names(model.pending)}")
        self._check_writes(process, len(applied), domain.now - began)

        self._has_started |= process.has_started
        self._is_closed, self._can_start_alone = not process.is_killed, process.has_started
        if process.has_started and self._service.group_id:
            self._holds_group = True
            model.check_commits(domain.group_offsets())
        if self._needs_restart(process):
            return self._run(replace(step, load=0))
        return self._failure(process)

    def _needs_restart(self, process: Process) -> bool:
        """Return whether a passing fault of the database has ended the process. With `park`, it awaits a migration."""
        if process.has_rolled_back and "ended the transaction" in str(process.error):
            return True
        return self._service.park is None and "the schema did not match" in str(process.error)

    def _check_writes(self, process: Process, events: int, seconds: float) -> None:
        """A live service that writes for each event gets slower when it is behind."""
        writes = process.writes["d.positions"] + process.writes["d.receipts"]
        limit = 20 + events / 4 + 10 * seconds
        require(not self._service.live or writes <= limit, f"{writes} writes for {events} events in {seconds:.1f} s")

    def _failure(self, process: Process) -> tuple[int, str] | None:
        error = process.error
        if isinstance(error, HandlerFailed) and isinstance(error.__cause__, BadEvent):
            require(self._service.park is None, f"not parked: {error}")
            return error.__cause__.args[0], re.search(r"`(totalorder [^`]*)`", error.remedy)[1]
        if error is not None and not isinstance(error, BadEvent):
            raise error

        number = process.fatal if error is None else error.args[0]
        if number is None:
            return None
        return number, self._reset_command(f"--skip {self._model.events[number].location}")

    # --- resets -------------------------------------------------------------------------------------------------------

    def _reset(self, step: Reset) -> None:
        self._domain.start_job()
        count = len(self._model.events)
        if isinstance(step.to, str):
            first, point = 0 if step.to == "earliest" else count, step.to
        else:
            first = max(1, round(step.to * count))
            point = self._domain.position_before(first)

        self._run_reset(self._reset_command(f"--to {point}"))
        self._model.reset(first)
        self._log(f"    continues with {first}")

    def _reset_command(self, target: str) -> str:
        store = f" --position-topic {POSITION_TOPIC}" if self._service.positions == "KafkaPositions" else ""
        return f"totalorder subscriptions reset {self._domain.replica.id} --domain d {target}{store}"

    def _run_reset(self, command: str) -> None:
        self._domain.start_job()
        if self._service.positions not in (None, "KafkaPositions"):  # no error prints it, because of passwords
            command += f" --database {self._domain.database}"
        if not self._service.receipts and "--no-receipts" not in command:
            command += " --no-receipts"
        self._log(f"    {command}")
        try:
            self._domain.command(command)
        except Error as error:
            if self._is_closed or "add --force" not in error.remedy:
                raise
            self._domain.command(f"{command} --force")

    # --- dead letters and the group -----------------------------------------------------------------------------------

    def _replay(self) -> None:
        """Replay the parked events, except those for which the manual demands a restart first."""
        model = self._model
        parked = {n: at for n, at in self._domain.parked().items() if n not in model.repeatable | model.pending}
        if parked:
            places = " ".join(f"0@{offset}" for offset in parked.values())
            self._domain.command(f"totalorder parked replay {DEAD_LETTERS.topic} {places} --to-all-readers")
            model.dead_letters -= parked.keys()
            left = self._domain.parked().keys() & parked.keys()
            require(not left, f"replayed and still parked: {model.names(left)}")

    def _consume(self, step: Consume) -> None:
        domain, numbers = self._domain, []
        for topic, partition in PLACES:
            begin = domain.group_offsets().get((topic, partition), 0)
            end = min(domain.kafka.end(Partition(topic, partition)), begin + domain.draws.randint(0, step.most))
            numbers += [domain.numbers[topic, partition, offset] for offset in range(begin, end)]
            domain.commit(**{f"{topic}{partition}": end})

        self._log(f"    the group reads {sorted(numbers)}")
        self._model.consume(numbers)
        self._holds_group = False

    def _start_second_id(self) -> None:
        """The start may be refused. If it is not, the first id must still get its events."""
        domain = self._domain
        domain.start_job()
        settings = {"id": "t", "group_id": self._service.group_id, "where": "half = 1", "initial": "earliest"}
        try:
            with domain.subscriber("ab", **settings) as other:
                while (event := other.poll(1)) is not None:
                    other.ack(event)
        except SettingsError as error:
            self._log(f"    {error}")
