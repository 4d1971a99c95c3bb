"""Creates the topics of a demo, and starts its sequencer job and standby sampler."""

from collections.abc import Iterable, Mapping

from totalorder.kafka.kafka_python import clients
from totalorder.kafka.kafka_python.topic_creation import NewTopic, create
from totalorder.local.java import SHORT_RUN
from totalorder.local.processes import Process, Processes
from totalorder.streaming.standby import READY as SAMPLER_READY

SEQUENCER_READY = "sequencer ready"
"""The log event with which `totalorder sequence` signals that it is ready for the first batch."""
_TIMEOUT_S = 600.0


def create_topics(servers: str, partitions: Mapping[str, int], configs: Mapping[str, str] = {}) -> None:
    """Creates topics, which are given with their numbers of partitions."""
    with clients.kafka_errors(servers), clients.admin(servers) as admin:
        create(admin, (NewTopic(name=name, partitions=count, configs=configs) for name, count in partitions.items()))


def launch_sequencer(
    processes: Processes, servers: str, domain: str, topics: Iterable[str], *flags: str, name: str = "sequencer"
) -> Process:
    """Runs `totalorder sequence`. A domain keeps its checkpoint across restarts."""
    arguments = [f"--domain={domain}", f"--bootstrap-servers={servers}", f"--topics={','.join(topics)}"]
    arguments.append(f"--checkpoint-dir={processes.folder / f'checkpoint-{domain}'}")
    arguments.append(f"--spark=spark.driver.extraJavaOptions={SHORT_RUN}")
    return processes.start_command(name, "sequence", *arguments, *flags)


def start_sequencer(
    processes: Processes, servers: str, domain: str, topics: Iterable[str], *flags: str, name: str = "sequencer"
) -> Process:
    """Launches the sequencer, and waits until it is ready."""
    job = launch_sequencer(processes, servers, domain, topics, *flags, name=name)
    processes.until_logged(job, SEQUENCER_READY, what=f"Starting the sequencer of {domain}", timeout_s=_TIMEOUT_S)
    return job


def start_sampler(processes: Processes, servers: str, domain: str, *flags: str) -> Process:
    """Runs `totalorder sample`, and waits until it is ready."""
    arguments = [f"--domain={domain}", f"--bootstrap-servers={servers}"]
    sampler = processes.start_command(f"sampler-{domain}", "sample", *arguments, *flags)
    processes.until_logged(sampler, SAMPLER_READY, what=f"Starting the sampler of {domain}", timeout_s=_TIMEOUT_S)
    return sampler
