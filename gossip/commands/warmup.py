"""`gossip warmup`: compiles the kernels ahead of the first run."""

import click

from gossip.commands.options import flag


@click.command()
@flag("--helper", "Internal: compile the kernels that standard input names.", name="is_helper", hidden=True)
def warmup(is_helper: bool) -> None:
    """Compile the kernels before the first run.

    Kernels are gossip's numerical code. Compiling takes about a minute on two cores, and the result is kept on disk.
    Without this command, the kernels are compiled when they are first needed. That happens once per machine, and again
    after an upgrade or a change of CPU type.

    Example, while building a machine image: gossip warmup
    """
    import time

    from gossip.builtin.kernels import step
    from gossip.builtin.training.warmup import compile_kernels, run_compile_helper
    from gossip.kernels.compiling import kernel_cache_path
    from gossip.ui.console import SwarmConsole

    if is_helper:
        run_compile_helper()
        return
    console = SwarmConsole("warmup")
    started_at = time.perf_counter()
    compile_kernels(console.on_warm_up)
    console.say(f"kernels ready ({time.perf_counter() - started_at:.1f} s) in {kernel_cache_path(step.loss_and_grad)}")
