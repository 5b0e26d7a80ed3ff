"""Sees to what Hugging Face's Trainer saves: all members' best model, and a folder that members may share."""

from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from typing import Any

from torch import distributed

from gossip.loop.callbacks.decisions import replaced
from gossip.loop.callbacks.shared_folder import own_folder, staged, taking_turns
from gossip.torch.trainers.swarm_handle import TorchSwarmHandle
from gossip.torch.values.temporary_weights import weights_restored


class Checkpoints:
    """One training's checkpoints, until `hooks` is closed. All ranks create it.

    Trainer deletes the checkpoints in its folder that it takes for old ones, and names them by its own steps. So only
    the first member in an output folder saves there, and the others in subfolders.
    """

    def __init__(self, trainer: Any, handle: TorchSwarmHandle, hooks: ExitStack) -> None:
        self._trainer = trainer
        self._handle = handle
        self._has_chosen = False
        self._load_own_best = trainer._load_best_model
        self._hooks = hooks
        self._folder: Path | None = None
        hooks.enter_context(replaced(trainer, "_get_output_dir", self._reserve_folder))
        hooks.enter_context(replaced(trainer, "_load_best_model", self._load_best))

    def _reserve_folder(self, output_dir: Callable[..., str], *args: Any, **kwargs: Any) -> str:
        """Reserve it only for the first checkpoint, since scripts refuse a folder that holds only other files."""
        trainer, output = self._trainer, output_dir(*args, **kwargs)
        if self._folder is None:
            is_first = trainer.is_world_process_zero()
            folders = [self._hooks.enter_context(own_folder(Path(output))) if is_first else Path(output)]
            if trainer.args.world_size > 1 and distributed.is_initialized():
                distributed.broadcast_object_list(folders)
            self._folder = folders[0]
        return output if self._folder == Path(output) else str(self._folder)

    def _load_best(self, load: Callable[[], None]) -> None:
        if self._handle.has_common_model:
            self.choose_best()
        else:
            load()

    def choose_best(self) -> None:
        """Put the members' best model into our best checkpoint, and load it if the program has asked for that."""
        trainer, args, state = self._trainer, self._trainer.args, self._trainer.state
        keeps_best = args.metric_for_best_model and args.save_strategy != "no"
        if self._has_chosen or not (keeps_best and self._handle.has_common_model):
            return
        self._has_chosen = True
        folder = Path(trainer._get_output_dir(None))
        last = folder / f"checkpoint-{state.global_step}"
        own = Path(state.best_model_checkpoint or last)
        score = state.best_metric if state.best_model_checkpoint and own.is_dir() else None
        with nullcontext() if args.load_best_model_at_end else weights_restored(trainer.model):
            name = args.metric_for_best_model
            best = self._handle.choose_best(name, None, score, bool(args.greater_is_better), self._load_own_best)
            # The checkpoint that this member has resumed from may be another member's.
            state.best_model_checkpoint = str(last if best is None else folder / own.name)
            state.best_metric = state.best_metric if best is None else best
            trainer.save_model(state.best_model_checkpoint, _internal_call=True)

    def protect_later_saves(self) -> None:
        """Let all members call `save_model` and the like at once after the training, even for the same folder."""
        trainer, output = self._trainer, Path(self._trainer.args.output_dir)
        if not trainer.args.should_save or "_save" in vars(trainer):
            return
        save = trainer._save

        def save_whole_files(output_dir: str | None = None, *args: Any, **kwargs: Any) -> None:
            with staged(Path(output_dir or trainer.args.output_dir)) as stage:
                save(str(stage), *args, **kwargs)

        trainer._save = save_whole_files
        for name in ("save_state", "save_metrics", "create_model_card"):
            setattr(trainer, name, _in_turn(output, getattr(trainer, name)))


def _in_turn(folder: Path, save: Callable[..., Any]) -> Callable[..., Any]:
    def save_in_turn(*args: Any, **kwargs: Any) -> Any:
        with taking_turns(folder):
            return save(*args, **kwargs)

    return save_in_turn
