"""`gossip demo`: six nodes train together for a minute or two, while nodes join, crash and leave.

Each node has images of at most three of the ten digits. Four nodes start, and two more join after a third of the run.
Halfway through, the first node is killed and another leaves cleanly. Together, the four remaining nodes still cover all
ten digits.
"""

from pathlib import Path
from typing import Any

from gossip.builtin.spec import parse
from gossip.deploy.local import Launcher
from gossip.platforms import shell

SPEC = """\
name = "demo"
seed = 1

[data]
recipe = "glyphs"           # drawn on this machine: nothing to download
partition = "classes(3)"    # nobody holds more than three of the ten digits
shards = 4

[model]
preset = "lenet"

[train]
samples = 600_000           # by all nodes together
batch = 32
learning_rate = 0.03
momentum = 0.9

[exchange]
every_steps = 8
blocks = 0.25
"""
BASELINE_STEPS = 500  # as a baseline, a separate model is trained on each shard for this many steps


def run_demo(run_dir: Path | None) -> dict[str, Any]:
    """Run the demo. Returns the same result as `gossip train`."""
    launcher = Launcher(parse(SPEC, Path("demo.toml")), nodes=4, run_dir=run_dir)
    launcher.latecomers = 2  # the number of extra nodes, which join when `launcher.admit` is called
    note = launcher.console.note

    newcomers: list[str] = []

    def join() -> None:
        newcomers.extend(launcher.admit())
        note(f"{' and '.join(newcomers)} join: they hold a ticket, nothing else")

    def can_remove_nodes() -> bool:
        """Return whether the run is half done and the two new nodes have joined to take over n0's and n1's shards."""
        have_joined = all(launcher.children[name].joined_at for name in newcomers)
        return launcher.progress >= 1 / 2 and have_joined

    def remove_nodes() -> None:
        launcher.kill("n0")
        note("n0, the very first node, is killed (SIGKILL)")
        launcher.ask_to_leave("n1")
        note("n1 says goodbye")

    launcher.schedule = [(lambda: launcher.progress >= 1 / 3, join), (can_remove_nodes, remove_nodes)]
    result = launcher.run(alone_steps=BASELINE_STEPS)
    spec = launcher.run_folder.path / "spec.toml"
    launcher.console.say(
        f"\nAcross two machines: start the first with\n  gossip node {shell.quote(spec)} --listen 7700\n"
        "and paste the line it prints, gossip node --join TICKET, on the second. Behind a home router, add --open-port."
    )
    return result
