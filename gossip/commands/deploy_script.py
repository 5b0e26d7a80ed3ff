"""`gossip deploy script` prints a job script for a cluster that has gossip already."""

from pathlib import Path
from typing import TYPE_CHECKING

import click

from gossip.commands import data, experiments
from gossip.commands.options import PATH, text_option
from gossip.errors import SpecError

if TYPE_CHECKING:
    from gossip.builtin.spec import Experiment
    from gossip.deploy.queued_swarm import QueuedSwarm

# If the user gives no listen= option, a job script's first port is drawn at random from this range, so that two swarms
# on one machine rarely collide. The range ends below the ports that Linux uses for outgoing connections.
PORTS = range(20_000, 32_000)


@click.command()
@click.argument("system", type=click.Choice(["slurm", "pbs"], case_sensitive=False))
@click.argument("spec", type=PATH)
@click.argument("words", nargs=-1, metavar="[count=N hours=N ...]")
@data.backbone
@text_option("--data-dir DIR", "Folder on the cluster that holds the data files.")
def script(system: str, spec: Path, words: tuple[str, ...], backbone: str, data_dir: str) -> None:
    """Print a Slurm or PBS job script that trains a swarm.

    The options are those of a line in a hostfile, such as count=16 partition=cpu cpus=4 hours=4. python= names a Python
    on the cluster that has gossip. The script contains the secret key of a new swarm, so keep it private.

    Example: gossip deploy script slurm mnist-mlp count=8 hours=4 > job.sh; sbatch job.sh
    """
    from gossip.deploy.ssh.features import local_features_folder
    from gossip.deploy.ssh.remote.job_script import job_script

    if experiments.is_data(spec):
        raise SpecError(f"{spec}: data, but a job script needs an experiment file; gossip plan {spec} writes one")
    experiment = experiments.ensure_features(experiments.read(spec, backbone))
    # The script names this folder explicitly, because a cluster job may use a different cache folder.
    folder = local_features_folder(experiment)
    swarm = _new_swarm(system, experiment, words, data_dir or str(folder.absolute() if folder else ""))
    if folder:
        location = data_dir or "the cluster, and name the copy with --data-dir"
        click.echo(
            f"the jobs need the features in {folder}; unless they see that folder, copy it to {location}", err=True
        )
    click.echo(job_script(swarm.to_job_config(), list(swarm.nodes), output="", is_submitted_manually=True), nl=False)


def _new_swarm(system: str, experiment: Experiment, host_options: tuple[str, ...], data_dir: str) -> QueuedSwarm:
    """Build the swarm description for a job script from hostfile options. Raises SpecError if they are invalid."""
    import secrets

    from gossip.deploy.queued_swarm import JobPlace, QueuedSwarm
    from gossip.deploy.ssh.connection import shell_word
    from gossip.deploy.ssh.deployment import experiment_file_texts
    from gossip.deploy.ssh.hostfile import LISTEN_PORT, parse_line

    if experiment.model.init:
        raise SpecError(
            f"model.init = {experiment.model.init!r}: a job script cannot carry a model file; remove "
            "model.init to start from a new model"
        )
    (host,) = parse_line([f"{system}:cluster", *host_options], "script")
    assert host.queue is not None
    first_port = host.listen if host.listen != LISTEN_PORT else secrets.choice(PORTS)
    shards = experiment.data.shards
    name = f"gossip-{secrets.token_hex(4)}"
    swarm = QueuedSwarm(
        name=name,
        queue=host.queue,
        python=shell_word(host.python or "python3"),
        secret=secrets.token_hex(32),
        nodes={number: JobPlace(port=first_port + number, shard=number % shards) for number in range(host.slots)},
        folder=f"runs/{name}",
        files={},
        data_dir=data_dir,
    )
    owned_experiment = experiment if experiment.owner else experiment.owned_by(swarm.owner_key.public)
    swarm.files.update(experiment_file_texts(owned_experiment))
    return swarm
