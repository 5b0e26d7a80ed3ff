"""`gossip rollback`: restores all nodes of a running training group ("swarm") to earlier checkpoints."""

import time
from pathlib import Path

import click

from gossip.commands.options import as_json, flag, option
from gossip.commands.owner import can_prompt_user, key_file, send_owner_command


@click.command()
@click.argument("run", metavar="RUN")
@option("--to TIME", 'Such as "14:30", "2026-12-24 14:30" or "20 min ago".', required=True)
@flag("--yes", "Do not ask for confirmation.")
@key_file
@as_json
def rollback(run: str, to: str, yes: bool, key_file: Path | None) -> None:
    """Take a running swarm back to an earlier state.

    Every node loads its newest checkpoint from before TIME and continues from there. All later training is lost on all
    nodes, and this cannot be undone.

    Use it after a faulty or malicious member has damaged the model, and ban that member first. RUN is the folder of a
    run on this machine. If RUN has no checkpoint from before TIME, the available checkpoints are listed.

    Example: gossip rollback runs/mnist-mlp --to "20 min ago"
    """
    from gossip.node.find_swarm import find_swarm
    from gossip.node.owner_client import resolve_rollback_time
    from gossip.util.points_in_time import format_local_time

    now = time.time()
    rollback_point, checkpoint_time = resolve_rollback_time(find_swarm(run).run, to, now)
    time_text = format_local_time(checkpoint_time, now)
    if not yes and can_prompt_user():
        question = f"Take every node of the swarm back to about {time_text}, and lose the training since?"
        click.confirm(question, abort=True, err=True)
    send_owner_command("rollback", str(rollback_point), run, key_file, description=f"back to about {time_text}")
