"""Writes and reads what the built-in trainer adds to a run's folder: its experiment and its recipe."""

from pathlib import Path

from gossip.builtin.spec import Experiment, from_canonical, recipe_to_toml
from gossip.data.recipes import find_recipe
from gossip.errors import SpecError, cause
from gossip.node.folder import RunFolder


def create_folder(
    experiment: Experiment, wanted: Path | None = None, under: Path = Path("runs"), data_dir: str = "", name: str = ""
) -> RunFolder:
    """Create a run folder, and record the experiment in it.

    Args:
        experiment: The experiment to run.
        wanted: The folder to use. Default: the first unused name among NAME, NAME-2, ... in `under`.
        under: The parent of the default folder.
        data_dir: Overrides the experiment's data folder, which is recorded for later evaluation.
        name: Overrides the experiment's name as NAME.

    Raises:
        SpecError: If the folder cannot be created, or already holds a run.
    """
    run = RunFolder.create_empty(name or experiment.name, wanted, under)
    write_spec(run, experiment)
    run.describe(experiment.description, data_dir=experiment.on_this_machine(data_dir=data_dir).node.data_folder)
    return run


def read_experiment(run: RunFolder) -> Experiment:
    """Return the experiment that the nodes ran, from run.json. Raises SpecError, also for a program's run."""
    description = run.description()
    if description.is_program:
        raise SpecError(
            f"{run.path}: holds the run of a program, expected one of the built-in trainer; to continue it, start the "
            "program again"
        )
    return from_canonical(description.canonical)


def write_spec(run: RunFolder, experiment: Experiment) -> None:
    """Write spec.toml, and recipe.toml beside it unless the recipe is built into gossip.

    A node that joined has no other copy of a custom recipe, because it received the recipe from the swarm.
    """
    name = experiment.recipe.name
    try:
        is_built_in = not name.endswith(".toml") and find_recipe(name) == experiment.recipe
    except SpecError:
        is_built_in = False
    if not is_built_in:
        run.write("recipe.toml", _encode_utf8(recipe_to_toml(experiment.recipe)))
    init = _copy_initial_model(run, experiment) if experiment.model.init else ""
    run.write("spec.toml", _encode_utf8(experiment.to_toml(name if is_built_in else "recipe.toml", init)))


def _copy_initial_model(run: RunFolder, experiment: Experiment) -> str:
    """Copy the initial model into the folder, once, so that the run can be resumed without the original file.

    Returns the copy's name.
    """
    name = "init.safetensors"
    if not (run.path / name).exists():
        try:
            data = Path(experiment.model.init).read_bytes()
        except OSError as error:
            raise SpecError(f"{experiment.model.init}: cannot be read ({cause(error)}); restore this file") from error
        run.write(name, data)
    return name


def _encode_utf8(text: str) -> bytes:
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        raise SpecError("the experiment has text that is not valid Unicode, and cannot be saved as a file") from error
