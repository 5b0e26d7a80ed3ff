"""Saves a node's final model. If the disk is full, the node keeps the model in memory for a while and tries again.

The other members leave when the run ends, so a node that exits without the model cannot fetch it by starting again.
"""

import time
from collections.abc import Callable
from pathlib import Path

from gossip.errors import SpecError

KEEP_S = 1800.0  # long enough to notice and make room; an unattended machine is not held for ever
RETRY_EVERY_S = 1.0
REPORT_EVERY_S = 30.0


def save_patiently(
    save: Callable[[], None],
    is_stopped: Callable[[], bool],
    say: Callable[[str], object],
    alternative: str,
    clock: Callable[[], float] = time.perf_counter,
    sleep: Callable[[float], None] = time.sleep,
) -> bool:
    """Call `save` until it can write, and return whether it had to be repeated.

    Args:
        save: Writes the files. It raises a SpecError that is caused by an OSError if it cannot.
        is_stopped: Whether the user has asked the node to stop, which ends the waiting.
        say: Receives messages for the user.
        alternative: Says how else to get the model.
        clock: The monotonic time in seconds.
        sleep: Waits for so many seconds.

    Raises:
        SpecError: If the last attempt has failed too.
    """
    deadline = clock() + KEEP_S
    report_at = None
    while True:
        try:
            save()
        except SpecError as error:
            if not isinstance(error.__cause__, OSError):
                raise
            problem = str(error).rpartition("; ")[0] or str(error)  # without advice that no longer applies
            left_s = deadline - clock()
            if is_stopped() or left_s <= 0:
                raise SpecError(f"{problem}; {alternative}") from error
            if report_at is None:
                say(
                    f"{problem}; make room: this node keeps the model for {KEEP_S / 60:.0f} min and tries again "
                    f"(Ctrl-C gives up). Otherwise, {alternative}"
                )
                report_at = clock() + REPORT_EVERY_S
            elif clock() >= report_at:
                say(f"still cannot save the model; trying for another {int(left_s // 60)}:{int(left_s % 60):02} min")
                report_at = clock() + REPORT_EVERY_S
            sleep(RETRY_EVERY_S)
        else:
            if report_at is not None:
                say("the model is saved now")
            return report_at is not None


def other_way_to_model(model_file: Path, common_digest: str, resume_command: str) -> str:
    """Say how to get a model that was not saved. `common_digest` is "" unless other members have the same model."""
    if common_digest:
        return (
            f"copy the file {model_file.name} from the run folder of another member that has ended with the common "
            f"model {common_digest}"
        )
    return f"make room, and train on from the last checkpoint with: {resume_command}"
