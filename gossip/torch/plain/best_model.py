"""Gives all members the same best model, where a plain loop keeps one whenever its score improves.

Members evaluate their own models at their own moments, so each keeps another. After the final mean, the member with the
best score passes on its weights and its scores. A loop shows what it keeps by its names: a number such as `best_loss`,
and a file or a copy with "best" in its name, or else the only file that it has saved.
"""

import math
import re
import shutil
import zlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn

from gossip.errors import cause
from gossip.loop.election import Candidate, Election
from gossip.loop.member import LoopMember
from gossip.torch.plain.saved_files import SavedFiles
from gossip.torch.program_variables import Variable, program_variables
from gossip.torch.values.temporary_weights import weights_restored

_METRIC = r"(loss|acc|err|score)"
BEST = re.compile(rf"best|lowest|highest|^(min|max)_\w*{_METRIC}|{_METRIC}\w*_(min|max)$", re.IGNORECASE)
MOMENT = re.compile(r"epoch|step|iter|index|idx", re.IGNORECASE)  # a number that tells when, and not how good
LOWER_IS_BETTER = re.compile(r"loss|err|lowest|perplexity|ppl|(?<![a-z])(min|r?mse|mae|[wc]er|fid)(?![a-z])", re.I)
WRAPPER_KEYS = re.compile(r"^((_orig_mod|module)\.)+|\.default(?=\.|$)")  # of compiled models, DDP and PEFT
NUMBERS = re.compile(r"[\d.]*\d")  # in a file's name, such as its epoch and its score
BATCH_COUNTER = "num_batches_tracked"
CONTENT_DEPTH = 2  # at which a file's weights are looked for
KEPT_MAX = 4  # models that are passed on, each of which may take a download
SAVES_WATCHED = 50  # at which the program's variables are searched
UNRANKED = 1e200  # the score of a member that has not seen its own improve


@dataclass(frozen=True, slots=True)
class Kept:
    """Weights that the loop has kept, as pairs of the model's tensor and the kept one."""

    name: str  # the same on all members
    pairs: Sequence[tuple[Tensor, Tensor]]
    path: Path | None = None
    replace_file: Callable[[], None] = lambda: None

    def checksum(self) -> int:
        return zlib.crc32(b"".join(_checksum(kept).to_bytes(4) for _, kept in self.pairs))

    def load(self) -> None:
        for own, kept in self.pairs:
            if own.is_floating_point():
                own.data.copy_(kept)


class Ranking:
    """Finds the member with the best score. The way in which a score has changed tells whether lower is better.

    A score that begins as None is first seen at a save. If no member has seen it change, its name decides.
    """

    def __init__(self) -> None:
        self._first = {name: float(score.value) for name, score in _scores(program_variables()).items()}
        self._late: dict[str, float] = {}  # the first values of those that were no numbers at the beginning
        self._saves = 0

    def on_save(self) -> None:
        self._saves += 1
        for name, score in _scores(program_variables()).items() if self._saves <= SAVES_WATCHED else ():
            if name not in self._first and not math.isnan(value := float(score.value)):
                self._late.setdefault(name, value)

    def winner(self, scores: Mapping[str, Variable], gather: Callable[[str, float], dict[bytes, float]]) -> bytes:
        """Return its key. `gather` is that of an election."""
        name, value, direction = self._own_score(scores)
        seen = sum(gather("direction", direction).values())
        named = sum(gather("named direction", 0 if not name else -1 if LOWER_IS_BETTER.search(name) else 1).values())
        ranks = gather("rank", (-value if (seen or named) > 0 else value) if name else UNRANKED)
        return min(ranks, key=lambda key: (ranks[key], key))

    def _own_score(self, scores: Mapping[str, Variable]) -> tuple[str, float, int]:
        """Return the first score that the loop has set, and 1 if it has risen, -1 if it has fallen, or else 0."""
        for name in sorted(scores, key=lambda name: name not in self._first):
            last = float(scores[name].value)
            if self._first.get(name) != last and math.isfinite(last) and not MOMENT.search(name):
                first = self._first.get(name, self._late.get(name, last))
                return name, last, (last > first) - (last < first)
        return "", 0.0, 0


class BestModel:
    """Watches a plain loop from its beginning.

    Args:
        model: The user's module.
        exchanged: Returns the tensors that the members average.
    """

    def __init__(self, model: nn.Module, exchanged: Callable[[], Sequence[Tensor]]) -> None:
        self._model, self._exchanged = model, exchanged
        self._ranking = Ranking()
        self._files = SavedFiles(self._ranking.on_save)

    def share(self, member: LoopMember, notify: Callable[[str], None], *, has_own_data: bool) -> None:
        """Replace what the loop has kept. Call it on all members, while they are linked and hold the final model.

        With own data, a member's best model may know only these data, so the final model counts as the best.
        """
        variables = program_variables()
        scores = _scores(variables)
        try:
            all_kept = list(self._find_kept(variables, member.folder, has_score=bool(scores)))[:KEPT_MAX]
        except Exception as error:  # whatever unpickling raises, the program must still get its final model
            notify(f"this loop's best model cannot be read ({cause(error)}), so it stays this member's own")
            return
        if not all_kept:
            return
        winner = b"" if has_own_data else member.elect("the best model", partial(self._choose, scores, all_kept))
        for kept in all_kept if winner is not None else ():
            with weights_restored(self._model):
                if not winner or member.elect(kept.name, partial(_pass_on, kept, winner == member.key)):
                    _replace(kept, member.folder, notify)

    def _choose(self, scores: dict[str, Variable], all_kept: Sequence[Kept], election: Election) -> bytes | None:
        """Return the key of the member with the best score, and take its scores. None if it has kept other things."""
        winner = self._ranking.winner(scores, election.gather)
        names = zlib.crc32(ascii([*scores, *(kept.name for kept in all_kept)]).encode())
        if election.gather("names", names).get(winner) != names:
            return None
        for name, score in scores.items():
            value = election.gather(f"value of {name}", float(score.value)).get(winner)
            if value is not None and value != float(score.value):
                is_whole = isinstance(score.value, int) and value.is_integer()
                is_tensor = torch.is_tensor(score.value)
                score.assign(score.value.new_tensor(value) if is_tensor else int(value) if is_whole else value)
        return winner

    def _find_kept(self, variables: Sequence[Variable], run_folder: Path, has_score: bool) -> Iterator[Kept]:
        paths = [path for path in self._files.paths() if not path.is_relative_to(run_folder.resolve())]
        named = [path for path in paths if BEST.search(f"{path.parent.name}/{path.name}")]
        named = [path for path in named if BEST.search(path.name)] or named
        newest = {NUMBERS.sub("", path.name): path for path in named or (paths if has_score else ())}
        for name, path in sorted(newest.items()) if named or len(newest) == 1 else ():
            content, replace = self._files.open(path)
            for number, pairs in enumerate(self._weights_in(content, CONTENT_DEPTH)):
                yield Kept(f"the best model in {name}" + (f" ({number + 1})" if number else ""), pairs, path, replace)
        copies = {id(each.value): each for each in reversed(variables) if BEST.search(each.name.rpartition(".")[2])}
        for copy in sorted(copies.values(), key=lambda each: each.name):
            for pairs in self._weights_in(copy.value, 1):
                yield Kept(f"the best model in {copy.name}", pairs)

    def _weights_in(self, content: Any, depth: int) -> Iterator[list[tuple[Tensor, Tensor]]]:
        """Yield the pairs for each module or `state_dict` in `content` that is a copy of the model's."""
        content = content.state_dict() if isinstance(content, nn.Module) else content
        if not isinstance(content, Mapping):
            return
        exchanged = set(self._exchanged())
        state = _without_wrappers(self._model.state_dict(keep_vars=True))
        pairs = [
            (own, kept.detach())
            for name, kept in _without_wrappers(content).items()
            if (own := state.get(name)) is not None and own.shape == kept.shape
            if own in exchanged or name.endswith(BATCH_COUNTER)
        ]
        trained = {parameter for parameter in self._model.parameters() if parameter.requires_grad}
        if pairs and trained <= {own for own, _ in pairs}:
            if all(own.data_ptr() != kept.data_ptr() for own, kept in pairs if own in trained):
                yield pairs
        elif depth:
            for part in content.values():
                yield from self._weights_in(part, depth - 1)


def _pass_on(kept: Kept, is_winner: bool, election: Election) -> bool:
    """Load the winner's weights into the model, unless all members have kept the same. Return whether it has."""
    if len(set(election.gather("checksum", kept.checksum()).values())) == 1:
        return False
    return election.choose(Candidate(0.0, kept.load) if is_winner else None) is not None


def _replace(kept: Kept, run_folder: Path, notify: Callable[[str], None]) -> None:
    """Give `kept` the model's weights. A file whose weights change is first copied to the run folder."""
    changed = [(own, old) for own, old in kept.pairs if not torch.equal(own.to(old), old)]
    with torch.inference_mode():  # in which the loop may have made its copy
        for own, old in changed:
            old.copy_(own)
    if kept.path is None or not changed:
        return
    try:
        copy = run_folder / f"own-{kept.path.name}"
        if any(old.is_floating_point() for _, old in changed) and not copy.exists():
            shutil.copyfile(kept.path, copy)
            notify(f"{kept.path.name} now holds the members' best model; this member's own is in {copy}")
        kept.replace_file()
    except (OSError, RuntimeError) as error:
        notify(f"{kept.path} cannot be replaced ({cause(error)}), so it holds this member's own best model")


def _scores(variables: Sequence[Variable]) -> dict[str, Variable]:
    """Return the numbers such as `best_loss`, by their names without a holder's. The innermost one counts."""
    found = {}
    for variable in reversed(variables):
        name, value = variable.name.rpartition(".")[2], variable.value
        is_number = isinstance(value, int | float) or (torch.is_tensor(value) and value.ndim == 0)
        is_the_programs = not type(variable.holder).__module__.startswith(("torch.", "gossip."))
        if BEST.search(str(name)) and is_number and is_the_programs and not isinstance(value, bool):
            found[name] = variable
    return dict(sorted(found.items()))


def _without_wrappers(state: Mapping[Any, Any]) -> dict[str, Tensor]:
    return {WRAPPER_KEYS.sub("", str(name)): value for name, value in state.items() if torch.is_tensor(value)}


def _checksum(tensor: Tensor) -> int:
    return zlib.crc32(tensor.detach().cpu().float().contiguous().numpy().tobytes())
