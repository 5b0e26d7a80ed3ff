"""Combines the results of a local swarm's nodes into one result, a mean model and an accuracy plot."""

from collections.abc import Sequence
from statistics import fmean
from typing import Any

from gossip.builtin.runs.model_file import load_parameters
from gossip.builtin.spec import Experiment
from gossip.node.folder import RunFolder
from gossip.node.history import NodeHistory
from gossip.platforms.limits import available_memory


def combine_results(
    experiment: Experiment,
    run: RunFolder,
    nodes: Sequence[NodeHistory],
    survivors: Sequence[NodeHistory],
    alone_steps: int,
) -> dict[str, Any]:
    """Save the survivors' mean model and the accuracy plot, and return the swarm's result.

    Args:
        experiment: The experiment that was trained.
        run: The swarm's run folder.
        nodes: The histories of all nodes.
        survivors: The nodes that ended with a trained model.
        alone_steps: Training steps of the baseline that trains on a shard without exchanges; 0 skips it.

    Raises:
        GossipError: If there are no survivors.
    """
    from gossip.builtin.runs import result as results
    from gossip.builtin.spec.private_data import read_guarantee
    from gossip.builtin.training.building import build_experiment_model
    from gossip.data.store import load_dataset
    from gossip.ui.summary import save

    recipe = experiment.recipe
    # A chunked data set may exceed memory or be only partly downloaded. The baseline is skipped then.
    fits_in_memory = not recipe.is_chunked or recipe.pixel_bytes < available_memory() / 2
    parts = ("train", "test") if alone_steps and fits_in_memory else ("test",)
    dataset = load_dataset(recipe, experiment.node.data_dir, parts=parts, local_chunks_only=True)
    if len(dataset.train_labels) < recipe.train_samples:
        alone_steps = 0
    model = build_experiment_model(experiment)
    result = results.aggregate_results(experiment.name, run, nodes, survivors)
    models = {node.name: load_parameters(RunFolder(run.path / "nodes" / node.name).model, model) for node in survivors}
    # In a differentially private run, the nodes could evaluate only on synthetic samples. Evaluate their models again
    # on the real held-out samples.
    if privacy_guarantee := read_guarantee(recipe, experiment.node.data_dir):
        dataset = privacy_guarantee.held_out()
        alone_steps = 0
        real_accuracies = {
            name: model.evaluate(weights, dataset.test_images, dataset.test_labels).accuracy
            for name, weights in models.items()
        }
        for node in result["nodes"]:
            node["accuracy"] = real_accuracies.get(node["id"])
        result |= {
            "accuracy_mean": fmean(real_accuracies.values()),
            "accuracy_min": min(real_accuracies.values()),
            **privacy_guarantee.as_json(),
        }
    result |= results.mean_model(experiment, run, list(models.values()), model, dataset, bool(privacy_guarantee))
    # Skipped in a private run: selecting a model by its accuracy on real samples would leak information about them.
    if not privacy_guarantee:
        result |= results.save_best_if_diverged(result, experiment, run, models, model, dataset)
    result |= results.accuracy_alone(experiment, dataset, survivors, alone_steps)
    save(run, experiment, nodes, result, results.format_start_time(nodes))
    return result
