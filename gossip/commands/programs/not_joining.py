"""Stops a program early that trains and cannot join. startup/gossip_join_check.py catches the others at their end."""

import functools
import itertools
import re
import sys
import time
import traceback
from collections.abc import Callable, Iterable
from contextlib import suppress
from pathlib import Path
from typing import Any, NoReturn

from gossip.commands.programs.startup import gossip_join_check as join_check

# A program whose own files have none of these words will not join later.
MAY_JOIN = re.compile(rb"gossip|Trainer|Accelerator|ultralytics|keras|lightning")
IMPORTS_GOSSIP = re.compile(rb"(import|from) gossip\b")
NOT_THE_PROGRAM = ("gossip", "gossip_join_check", "sitecustomize", "torch", "accelerate")
PASSES_BEFORE_STOP = 20  # backward passes; more than a warm-up or a test of the memory makes
# A program that may still join, and a helper process, are only told, and only after both of these.
PASSES_BEFORE_NOTICE, NOTICE_AFTER_S = 200, 60.0
VERSIONS_MIN = {
    "torch": (2, 10), "transformers": (4, 41), "accelerate": (0, 21), "lightning": (2, 0), "pytorch_lightning": (2, 0),
}  # fmt: skip
ADD_JOIN = """Add these lines to the loop:
  import gossip.torch
  swarm = gossip.torch.join(model, optimizer, steps=STEPS)
  for step in swarm.range(STEPS):  # or: for epoch in swarm.range(EPOCHS), and for batch in swarm.batches(loader)"""
NOT_JOINED = f"this program trains in a loop of its own, but has not joined the swarm. {ADD_JOIN}"


def refuse(text: str) -> NoReturn:
    """End the program with this reason."""
    join_check.report(text)
    raise SystemExit(join_check.FAILED)


def check_versions(packages: Iterable[str]) -> None:
    """End the program if one of these packages, or PyTorch below it, is too old for gossip."""
    known = sorted(VERSIONS_MIN.keys() & set(packages))
    for name in [*known, "torch"] if known else []:
        version = str(getattr(sys.modules.get(name), "__version__", ""))
        if () < tuple(map(int, re.findall(r"\d+", version)[:2])) < VERSIONS_MIN[name]:
            refuse(f"{name} {version} cannot join a swarm; install {'.'.join(map(str, VERSIONS_MIN[name]))} or newer")


def watch_backward(autograd: Any, has_joined: Callable[[], bool]) -> None:
    """Wrap PyTorch's `backward`, until the program has joined or was told."""
    backward, passes = autograd.backward, itertools.count(1)
    notice_at, is_watching = 0.0, True

    @functools.wraps(backward)
    def counted_backward(*args: Any, **kwargs: Any) -> Any:
        nonlocal notice_at, is_watching
        if is_watching := is_watching and not has_joined():
            count, notice_at = next(passes), notice_at or time.perf_counter() + NOTICE_AFTER_S
            may_stop = count == PASSES_BEFORE_STOP and "gossip.torch" not in sys.modules
            if may_stop and join_check.is_main_process() and not program_has(MAY_JOIN):
                refuse(NOT_JOINED)
            if count >= PASSES_BEFORE_NOTICE and time.perf_counter() > notice_at:
                is_watching = False
                if "gossip.torch" not in sys.modules:
                    print(f"gossip: {NOT_JOINED}", file=sys.stderr)
        elif autograd.backward is counted_backward:
            autograd.backward = backward
        return backward(*args, **kwargs)

    autograd.backward = counted_backward


def program_has(words: re.Pattern[bytes]) -> bool:
    """Search the files on the stack, the program's own modules, and its command, which may hold code."""
    if "-c" in sys.argv[:1] and words.search(ascii(sys.orig_argv[1:]).encode()):
        return True
    frames = [frame.f_globals for frame, _ in traceback.walk_stack(None)]
    modules = [getattr(module, "__dict__", {}) for module in list(sys.modules.values())]
    installed = sys.base_prefix + "/lib", sys.prefix + "/lib"
    own = [names for names in modules if not _is_installed(str(names.get("__file__")), installed)]
    for names in frames + own:
        if str(names.get("__name__")).partition(".")[0] not in NOT_THE_PROGRAM:
            with suppress(OSError):
                if (path := str(names.get("__file__"))).endswith(".py") and words.search(Path(path).read_bytes()):
                    return True
    return False


def _is_installed(path: str, folders: tuple[str, ...]) -> bool:
    return "-packages" in path or path.startswith(folders)
