"""Checks the arguments that every library's `join` has, and turns them into options and a run's description."""

from collections.abc import Sequence
from numbers import Integral
from pathlib import Path
from typing import Any

from gossip.errors import SpecError
from gossip.loop.launch import environment
from gossip.loop.launch.trackers import resolve_ticket
from gossip.loop.model.user_model import UserModel
from gossip.loop.options import LoopOptions
from gossip.loop.saving.saved_member import SavedMember
from gossip.node.machine import MachineSettings
from gossip.node.options import router_options
from gossip.node.secret_options import with_secret
from gossip.rule import Rule
from gossip.swarm.description import RunDescription
from gossip.util.units import RATE_EXPECTED, parse_data_rate


class _Default(str):
    """A default value, which can be told from an equal argument by its identity."""


DEFAULT_LISTEN: str = _Default("tcp://0.0.0.0:0")
DEFAULT_SCALING: str = _Default("members")


def chosen_scaling(scaling: str) -> str:
    """Return the argument if there was one, or else the environment's scaling, or else the default."""
    return (environment.current().scaling or scaling) if scaling is DEFAULT_SCALING else scaling


def check_scaling(scaling: str) -> None:
    """Raise SpecError unless `scaling` is "none" or "members"."""
    if scaling not in ("none", "members"):
        raise SpecError(f'scaling={scaling!r}: expected "members" or "none"')


def checked_samples(samples: Any) -> int:
    """Return the size of a training set as an int. Raises SpecError unless it is a whole number above 0."""
    if isinstance(samples, bool) or not isinstance(samples, Integral) or int(samples) < 1:
        raise SpecError(
            f"samples={samples!r:.60}: expected the number of this member's training samples, such as len(dataset)"
        )
    return int(samples)


def checked_upload(upload: Any) -> str:
    """Return an upload cap as text, or "" for none. Raises SpecError unless it is a data rate."""
    if upload is None or upload == "":
        return ""
    try:
        parse_data_rate(str(upload))
    except SpecError as error:
        raise SpecError(f"upload={upload!r:.60}: expected {RATE_EXPECTED}, above 0; omit it for no cap") from error
    return str(upload)


def loop_options(
    ticket: str | SavedMember | None,
    listen: str,
    advertise: str,
    meet: str | Sequence[str],
    open_port: bool,
    upload: str,
    folder: str | Path | None,
    fresh: bool,
    rule: Rule | None,
    samples: int | None,
) -> LoopOptions:
    """Check and collect the arguments that every library's `join` has, with the environment's defaults.

    Raises:
        SpecError: If one is invalid.
    """
    launch = environment.claim()
    if launch.look_file:  # whatever the program passes, it trains alone, out of reach, and in a folder that is deleted
        ticket, listen, advertise, meet, open_port, folder, fresh = None, launch.listen, "", (), False, None, True
    ticket = (resolve_ticket(ticket) if isinstance(ticket, str) else ticket) or launch.join
    if listen is DEFAULT_LISTEN:
        # As with `gossip node`, the first member has the known port, and the others take any free one.
        listen = launch.listen or (MachineSettings().listen if launch.run and not ticket else str(listen))
    folder = folder or launch.run_dir
    fresh = fresh or launch.fresh == "1"
    if open_port is False:
        open_port = launch.open_port == "1"
    if not isinstance(rule, Rule | None):
        raise SpecError(f"rule={rule!r}: expected a gossip.rule.Rule, such as Rule() or Rule(codec=my_codec)")
    saved_member = ticket if isinstance(ticket, SavedMember) else None
    options = LoopOptions(
        ticket="" if saved_member is not None else str(ticket),
        listen=listen,
        advertise=advertise or launch.advertise,
        upload=checked_upload(launch.upload if upload in (None, "") else upload),
        run_dir=Path(folder).absolute() if folder else None,
        run_name=launch.run_name,
        runs=environment.runs_folder(),
        resume_from=saved_member,
        fresh=fresh,
        rule=rule or Rule(),
        samples=0 if samples is None else checked_samples(samples),
        expects_other_data=bool(launch.own_data),
        **router_options(meet or [*filter(None, launch.meet.split(","))], open_port),
    )
    # A ticket or a saved member that the program has passed overrides the environment, and its secret too.
    return with_secret(options, Path(launch.secret_file)) if launch.secret_file and ticket == launch.join else options


def describe_run(model: UserModel, steps: int, name: str, scaling: str = "none") -> RunDescription:
    """Describe the run of a swarm that this loop would found. See `RunDescription.of_program`."""
    launch = environment.current()
    name = launch.run_name or name
    return RunDescription.of_program(name, max(1, steps), model.names, scaling, model.has_momentum, launch.owner)
